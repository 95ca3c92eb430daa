name: three step sizes
claim: EXTRA converges faster with a larger step size, until it diverges.
topology: {kind: ring, n: 24}
problem:
  kind: ridge
  l2: 0.1
  data: {kind: diabetes, normalise: columns}
algorithm: {kind: extra}
schedule: {horizon: 2000}
record: {every: 10}
sweep: {algorithm.eta: [0.02, 0.06, 0.1]}
