name: clients
seed: 0
data_seed: 0
topology:
  kind: server
  n: 8
problem:
  kind: ridge
  l2: 0.5
  data:
    kind: synthetic_regression
    samples: 12
    dim: 4
  weights: samples
algorithm:
  kind: scaffold
  participants:
    kind: poisson
    rate: 0.4
  local_steps: 2
  batch:
    size: 4
  optimiser:
    kind: sgd
    step: 0.05
schedule:
  horizon: 12.0
  kind: rounds
cluster:
  compute:
    sample_seconds: 0.001
  links:
    upload: 1.0
    latency: 0.01
    slowdown: 1.0
record:
  every: 2.0
  metrics: null
  output: flowed
checkpoint:
  every: 5.0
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
