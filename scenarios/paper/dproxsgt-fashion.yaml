# yaml-language-server: $schema=../../fedsim/schema.json
name: dproxsgt-fashion
claim: >-
  LeNet5 on Fashion-MNIST on a ring of five workers with two classes each, in the size of Yan et al. (ICML 2023):
  100 epochs with batches of 8, step size 0.01 and clipping at 10. Four variants have l1 1e-4, and two send the largest
  30 % of each tensor. Test accuracies of the workers' own models, read off their figures: all-reduce 90.4, DProxSGT
  90.1, DEEPSTORM 89.9, large batches 88.0 %; compressed: CDProxSGT 89.8, CHOCO-SGD 45 %. A variant takes up to two
  hours on one core. It needs `fedsim data get fashion_mnist`; the short form uses synthetic images.
topology: {kind: ring, n: 5}
problem:
  kind: module
  model: lenet5
  dtype: float32
  data: {kind: fashion_mnist, mean: 0.1307, deviation: 0.3081}
  partition: {kind: "opposite_classes.py:OppositeClasses"}
  composite: {kind: l1, weight: 1.0e-4}
start: {kind: problem}
algorithm: {kind: dproxsgt, eta: 0.01, batch: {size: 8, kind: epoch}, clip: 10}
schedule: {horizon: 150000}
record: {every: 3000, metrics: [test_accuracy, node_test_accuracy, test_loss, consensus]}
variants:
  all-reduce: {algorithm: {kind: allreduce_sgd, eta: 0.01, batch: {size: 8, kind: epoch}, clip: 10}}
  DProxSGT: {}
  DEEPSTORM: {algorithm: {kind: deepstorm, eta: 0.01, beta: 0.8, batch: {size: 8, kind: epoch}, clip: 10}}
  large batches:
    {algorithm.eta: 0.3, algorithm.batch.size: 256, schedule.horizon: 4600, record.every: 92}
  CDProxSGT, top 30 %:
    problem.composite: null
    algorithm:
      kind: cdproxsgt
      eta: 0.01
      batch: {size: 8, kind: epoch}
      clip: 10
      gamma_x: 0.5
      gamma_y: 0.5
      compress: {kind: top_k, ratio: 0.3, scope: tensor}
  CHOCO-SGD, top 30 %:
    problem.composite: null
    algorithm:
      kind: choco_sgd
      eta: 0.01
      batch: {size: 8, kind: epoch}
      clip: 10
      gamma: 0.5
      compress: {kind: top_k, ratio: 0.3, scope: tensor}
short:
  problem.data: {kind: synthetic_classification, samples: 16, dim: 256, classes: 10, held_out: 0.2, shape: [1, 16, 16]}
  algorithm.batch.size: 4
  schedule.horizon: 2
  record.every: 1
