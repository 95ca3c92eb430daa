# yaml-language-server: $schema=../fedsim/schema.json
name: slow-links
claim: >-
  Four workers train a small language model that represents GPT-2. DiLoCo with 4 bits and overlap reaches a test loss
  of 2.1 after about 400 s on all three clusters. All-reduce needs 360 s in a rack, 1,800 s between data centres, and
  16,000 s between homes, but it reaches the lowest final loss: below 1.7, against 1.9 for DiLoCo and 2.0 with 4 bits
  and overlap. All are observed after every 25 steps, which is too rare to separate the first two in the rack. The text
  depends on the version of Python. The methods have fixed values, and are not tuned.
seed: 0
topology: {kind: server, n: 4}
problem:
  kind: module
  model: transformer
  arguments: {width: 64, layers: 4}
  data: {kind: python_docs, sequence: 32, held_out: 0.05}
  partition: {kind: iid}
  weights: uniform
  dtype: float32
cluster:
  compute: {gradient_seconds: 1}
  links:
    slowdown: 576 # this model has 215,399 parameters, and GPT-2 has 124 million
    server: {upload: 1.0e+6, download: 1.0e+6} # no bottleneck, as in a ring all-reduce
report: {cluster.file: [rack, sites, homes]} # 10 Gbit/s, 1 Gbit/s and 100 Mbit/s
record: {metrics: [test_loss]}
schedule: {horizon: 20}
algorithm:
  kind: diloco
  local_steps: 25
  batch: {size: 4}
  clip_grad: 1
  optimiser: {kind: muon, step: {kind: cosine, from: 0.008, to: 0.0008}, warm_up_steps: 25, momentum: 0.9, beta2: 0.95, weight_decay: 0.1}
  server: {kind: sgd, step: 0.7, momentum: 0.6, nesterov: true}
variants: # 500 steps each, with an observation after every 25 steps
  all-reduce:
    algorithm:
      kind: allreduce_sgd
      eta: {kind: cosine, from: 0.008, to: 0.0008}
      batch: {size: 4}
      clip: 1
      optimiser: {kind: muon, warm_up_steps: 25, momentum: 0.9, beta2: 0.95, weight_decay: 0.1}
    schedule.horizon: 500
    record.every: 25
  DiLoCo: {}
  DiLoCo with 4 bits and overlap:
    algorithm.local_steps: 5
    algorithm.fragments: 5
    algorithm.delay: 2
    algorithm.keep: 0.5
    algorithm.compress: {kind: uniform, levels: 7, block: 4096, rounding: nearest}
    algorithm.compress_down: {kind: uniform, levels: 7, block: 4096, rounding: nearest}
    schedule.horizon: 100
    record.every: 5
short: # 50 steps each, of a model with 7,223 parameters
  schedule.horizon: 50
  stop.gradients: 200
  problem.arguments: {width: 16, layers: 1}
  cluster.links.slowdown: 17167
