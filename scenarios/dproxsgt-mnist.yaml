# yaml-language-server: $schema=../fedsim/schema.json
name: dproxsgt-mnist
claim: >-
  LeNet5 on label-sorted MNIST on a ring of five nodes, with l1 1e-4, batches of 8 and clipping at 10, as in the
  Fashion-MNIST experiments of Yan et al. (ICML 2023), but with a step size of 0.05 instead of 0.01, and shorter.
  After 400 steps, DProxSGT has the accuracy of all-reduce, 92 to 95 %, for the mean model and on every node,
  compressed or not. D-PSGD, which has no tracking, is at 80 to 89 %, and its nodes at 69 to 81 % (three seeds).
  Sending the largest 30 % of each tensor takes a third of the bytes. All methods leave the initial plateau of 10 %
  within 100 steps. It needs `fedsim data get mnist`. Three minutes. The methods have fixed values, and are not tuned.
seed: 0
seeds: 3
topology: {kind: ring, n: 5}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  model: lenet5
  data: {kind: mnist, held_out: 0.02, mean: 0.1307, deviation: 0.3081}
  partition: {kind: sorted}
  dtype: float32
  composite: {kind: l1, weight: 1.0e-4}
start: {kind: problem}
algorithm: {kind: dproxsgt, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}
schedule: {horizon: 400}
record: {every: 50, metrics: [test_loss, test_accuracy, node_test_accuracy, consensus, nonzeros]}
variants:
  DProxSGT: {}
  CDProxSGT, top 30 %:
    algorithm:
      {kind: cdproxsgt, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10, compress: {kind: top_k, ratio: 0.3, scope: tensor}}
  all-reduce: {algorithm: {kind: allreduce_sgd, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}}
  D-PSGD: {algorithm: {kind: decentralized_sgd, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}}
short: {schedule.horizon: 3, record.every: 3, seeds: 1}
