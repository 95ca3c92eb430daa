name: private
seed: 0
data_seed: 0
topology:
  kind: server
  n: 12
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
algorithm:
  kind: dp_fedavg
  client_rate: 0.5
  clip_model: 0.5
  eta: 0.05
  local_steps: 2
schedule:
  horizon: 12.0
  kind: rounds
privacy:
  delta: 0.01
  multipliers:
    model: 1.5
  unit: user
  relation: add_remove
  trust: central
  calibration: exact
  secure_noise: false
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
