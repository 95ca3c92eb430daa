# yaml-language-server: $schema=../fedsim/schema.json
name: cifar10-resnet20
claim: >-
  The fewer classes a node has, the worse is the mean model of decentralised SGD. CIFAR-10 on a ring of 16 nodes, with
  labels distributed by Dirichlet 10, 1 and 0.1 as in Lin, Karimireddy, Stich & Jaggi (ICML 2021, arXiv 2102.04761),
  here with ResNet-20 and batch norm, whose running statistics stay on their nodes. For a GPU (engine.device=cuda). It
  has not been run at full length yet. It needs torchvision's download of CIFAR-10 in problem.data.folder; the short
  form uses synthetic images.
topology: {kind: ring, n: 16}
problem:
  kind: module
  model: resnet
  dtype: float32
  augment: crop_and_flip
  local: [running_statistics]
  l2: 1.0e-4
  data: {kind: cifar10, folder: data}
  partition: {kind: dirichlet, alpha: 1, min_size: 32}
algorithm:
  kind: decentralized_sgd
  lr: {kind: step, from: 0.1, at: [0.5, 0.75], factor: 0.1, warm_up: 5 epochs}
  optimiser: {kind: sgd, momentum: 0.9, nesterov: true}
  batch: {size: 32, kind: epoch}
schedule: {horizon: 300 epochs}
record: {every: 10 epochs, metrics: [train_loss, test_accuracy, test_loss, consensus]}
keep: {best: test_accuracy}
variants:
  Dirichlet 10: {problem.partition.alpha: 10}
  Dirichlet 1: {}
  Dirichlet 0.1: {problem.partition.alpha: 0.1}
short:
  problem.data: {kind: synthetic_classification, samples: 12, dim: 192, classes: 10, held_out: 0.2, shape: [3, 8, 8]}
  problem.partition.min_size: 4
  problem.arguments: {depth: 1, width: 4}
  algorithm.batch.size: 4
  algorithm.lr.warm_up: 1
  schedule.horizon: 4
  record.every: 2
