name: mailboxes
seed: 0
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
  kind: asy_sonata
  eta: 0.02
schedule:
  horizon: 12.0
  kind: cluster
cluster:
  compute:
    gradient_seconds: 0.1
    speed:
    - 1.0
    - 2.0
    - 0.5
    - 1.0
    - 1.0
  links:
    upload: 1.0
    latency: 0.2
    slowdown: 1.0
  loss: 0.2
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
