name: study
seed: 1
data_seed: 0
topology:
  kind: ring
  n: 5
problem:
  kind: ridge
  l2: 0.5
  data:
    kind: synthetic_regression
    samples: 12
    dim: 4
algorithm:
  kind: gradient_tracking
  eta: 0.02
  batch:
    size: 3
schedule:
  horizon: 12.0
  kind: rounds
record:
  every: 2.0
  metrics: null
  output: flowed
start:
  kind: zeros
  scale: 1.0
engine:
  transport: auto
  block: auto
  device: cpu
  player: auto
  timeout: 120.0
  frames: true
