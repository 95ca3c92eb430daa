name: noisy
topology: {kind: server, n: 6}
problem: {kind: logistic, l2: 0.1, data: {kind: synthetic_classification, samples: 100, dim: 4}}
algorithm: {kind: "noisy.py:Descent"}
privacy: {epsilon: 2, delta: 1.0e-5}
schedule: {horizon: 10}
