# yaml-language-server: $schema=../fedsim/schema.json
name: heavy-tails
claim: >-
  Clipping converges to a small neighbourhood of the minimiser if gradients have Cauchy noise, and also if one of ten
  nodes is corrupted, whereas the mean does not. With the mean, the squared error stays above 1, or grows without bound.
topology: {kind: server, n: 10}
problem: {kind: "heavy_tails.py:HeavyTails", dim: 5}
algorithm: {kind: median_sgd, eta: 0.01, tau: 0.5, batch: {size: 1}}
schedule: {horizon: 1500}
record: {every: 100, metrics: [error]}
variants:
  clipping: {}
  mean: {algorithm.tau: 1.0e+30} # without clipping, the method is SGD
  clipping, corrupted: {adversary: {nodes: [9], strength: 10}}
  mean, corrupted: {adversary: {nodes: [9], strength: 10}, algorithm.tau: 1.0e+30}
short: {schedule.horizon: 20, record.every: 10}
