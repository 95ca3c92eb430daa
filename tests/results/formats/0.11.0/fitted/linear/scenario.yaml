name: linear
seed: 0
data_seed: 0
topology:
  kind: server
  n: 7
problem:
  kind: logistic
  l2: 0.1
  data:
    kind: csv
    file: data/{node}.csv
    label: y
    missing: mean
    categorical:
    - ward
    normalise: columns
    bias: true
  weights: samples
algorithm:
  kind: scaffold
  participants: 4
  local_steps: 2
  batch:
    size: 4
  optimiser:
    kind: sgd
    step: 0.05
schedule:
  horizon: 12.0
  kind: rounds
start:
  kind: zeros
  scale: 1.0
record:
  every: 1.0
  metrics: null
  output: flowed
engine:
  transport: auto
  block: auto
  device: cpu
  player: auto
  timeout: 120.0
  frames: true
