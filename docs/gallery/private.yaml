name: the price of privacy
claim: Differentially private gradient descent reaches a lower loss with a larger budget.
topology: {kind: server, n: 6}
problem: {kind: logistic, l2: 0.001, data: {kind: breast_cancer, normalise: rows}}
algorithm: {kind: dp_gd, eta: 4, clip_grad: 1}
privacy: {epsilon: 1, delta: 1.0e-5}
schedule: {horizon: 100}
record: {every: 2, metrics: [loss]}
seeds: 5
variants:
  ε = 1: {}
  ε = 3: {privacy.epsilon: 3}
  ε = 10: {privacy.epsilon: 10}
