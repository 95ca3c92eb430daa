name: personal
seed: 0
data_seed: 0
topology:
  kind: server
  n: 6
problem:
  kind: module
  model: mlp
  hidden:
  - 3
  data:
    kind: synthetic_classification
    samples: 16
    dim: 4
    classes: 3
  partition:
    kind: node
    held_out: 0.25
    validation: 0.25
  weights: samples
algorithm:
  kind: ditto
  participants: 3
  local_steps: 2
  batch:
    size: 4
  optimiser:
    kind: sgd
    step: 0.05
schedule:
  horizon: 12.0
  kind: rounds
record:
  every: 2.0
  metrics: null
  output: flowed
checkpoint:
  every: 5.0
start:
  kind: problem
  scale: 1.0
engine:
  transport: auto
  block: auto
  device: cpu
  player: auto
  timeout: 120.0
  frames: true
