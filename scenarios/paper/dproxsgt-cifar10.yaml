# yaml-language-server: $schema=../../fedsim/schema.json
name: dproxsgt-cifar10
claim: >-
  A residual network without batch norm (0.27 million parameters) on CIFAR-10 on a ring of five workers with two
  classes each, in the size of Yan et al. (ICML 2023): batches of 64, step size 0.02, clipping at 10, 500 epochs,
  first with l1 5e-5, then without l1 and with the largest 40 % of each tensor. Final test accuracies, read off their
  figures: all-reduce 80.5, DProxSGT 81.8, DEEPSTORM 73.9, large batches 57.7 %; compressed: CDProxSGT 86.2, CHOCO-SGD
  28.7 %. For a GPU (engine.device=cuda). It has not been run at full length yet. It needs torchvision's download of
  CIFAR-10 in problem.data.folder; the short form uses synthetic images.
topology: {kind: ring, n: 5}
problem:
  kind: module
  model: residual_cnn
  arguments: {widths: [16, 32, 64], depth: 3}
  dtype: float32
  augment: crop_and_flip
  data: {kind: cifar10, folder: data}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 5.0e-5}
start: {kind: problem}
algorithm: {kind: dproxsgt, eta: 0.02, batch: {size: 64, kind: epoch}, clip: 10}
schedule: {horizon: 500 epochs}
record: {every: 10 epochs, metrics: [test_accuracy, node_test_accuracy, test_loss, consensus]}
variants:
  all-reduce: {algorithm: {kind: allreduce_sgd, eta: 0.02, batch: {size: 64, kind: epoch}, clip: 10}}
  DProxSGT: {}
  DEEPSTORM: {algorithm: {kind: deepstorm, eta: 0.02, beta: 0.8, batch: {size: 64, kind: epoch}, clip: 10}}
  large batches: {algorithm.eta: 0.1, algorithm.batch.size: 512}
  CDProxSGT, top 40 %:
    problem.composite: null
    algorithm:
      kind: cdproxsgt
      eta: 0.02
      batch: {size: 64, kind: epoch}
      clip: 10
      gamma_x: 0.8
      gamma_y: 0.8
      compress: {kind: top_k, ratio: 0.4, scope: tensor}
  CHOCO-SGD, top 40 %:
    problem.composite: null
    algorithm:
      kind: choco_sgd
      eta: 0.02
      batch: {size: 64, kind: epoch}
      clip: 10
      gamma: 0.8
      compress: {kind: top_k, ratio: 0.4, scope: tensor}
short:
  problem.arguments: {widths: [4, 8], depth: 1}
  problem.data: {kind: synthetic_classification, samples: 16, dim: 192, classes: 10, held_out: 0.2, shape: [3, 8, 8]}
  algorithm.batch.size: 4
  schedule.horizon: 2
  record.every: 1
