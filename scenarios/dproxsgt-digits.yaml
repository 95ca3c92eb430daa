# yaml-language-server: $schema=../fedsim/schema.json
name: dproxsgt-digits
claim: >-
  A small network on label-sorted digits on a ring of five nodes, with l1 1e-4, batches of 8 and clipping at 10 as in
  Yan et al. (ICML 2023, LeNet5 on Fashion-MNIST), and a step size of 0.05 instead of 0.01. With equal samples,
  DProxSGT, all-reduce and D-PSGD have the same loss. Tracking makes the squared distance between the nodes about eight
  times smaller, for twice the bytes of D-PSGD. DEEPSTORM computes two gradients per record, so it takes half as many
  steps. Large batches (ProxGT-SA in the paper's figures: step size 0.3, here with batches of 128 instead of 256) allow
  few steps. One minute. `fedsim plot FOLDER --metric test_loss --metric consensus --against samples --against bytes`
  shows the distances and the bytes. The methods have fixed values, and are not tuned.
question: {metric: loss}
seed: 0
seeds: 3
topology: {kind: ring, n: 5}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  data: {kind: digits, normalise: columns, held_out: 0.2}
  partition: {kind: sorted}
  hidden: [32]
  initial: uniform
  composite: {kind: l1, weight: 1.0e-4}
start: {kind: problem}
algorithm: {kind: dproxsgt, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}
schedule: {horizon: 600}
stop: {samples: 24000}
record: {every: 20, step: 1.0, metrics: [loss, test_loss, test_accuracy, consensus, stationarity, nonzeros]}
variants:
  DProxSGT: {}
  all-reduce:
    algorithm: {kind: allreduce_sgd, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}
  D-PSGD:
    algorithm: {kind: decentralized_sgd, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}
  DEEPSTORM:
    algorithm: {kind: deepstorm, eta: 0.05, beta: 0.8, first: 25, batch: {size: 8, kind: epoch}, clip: 10}
  ProxGT-SA:
    algorithm: {kind: prox_gt_sa, gossip: 1, eta: 0.3, batch: {size: 128, kind: epoch}, clip: 10}
    record.every: 2
short: {schedule.horizon: 10, record.every: 5, seeds: 1}
