# yaml-language-server: $schema=../fedsim/schema.json
name: pfl-cifar10
claim: >-
  The CIFAR-10 benchmark of pfl-research (Granqvist et al., NeurIPS 2024, arXiv 2404.06430; its
  configs/baseline.yaml): 1,000 clients with 50 images each, 50 of them in each round, one epoch in batches of 10, two
  convolutions with dropout. 1,500 rounds with images distributed at random, and 3,000 rounds with the classes of
  every client drawn from Dir(0.1). Their paper reports 7 to 72 times the speed of other simulators. `python -m
  benchmarks.federated cifar10` compares its time with that of fedsim. For a GPU (engine.device=cuda). It has not been
  run at full length yet. It needs torchvision's download of CIFAR-10 in problem.data.folder; the short form uses
  synthetic images.
topology: {kind: server, n: 1000}
problem:
  kind: module
  model: simple_cnn
  dtype: float32
  data: {kind: cifar10, folder: data, normalise: channels}
  weights: uniform
algorithm:
  kind: fedavg
  epochs: 1
  batch: {size: 10}
  optimiser: {kind: sgd, step: 0.1}
  participants: 50
schedule: {horizon: 1500}
record: {every: 10, metrics: [test_accuracy, test_loss]}
variants:
  IID: {}
  Dirichlet:
    problem.partition: {kind: dirichlet_labels, alpha: 1} # alpha is 0.1 for each of the ten classes
    schedule.horizon: 3000
short:
  topology.n: 20
  problem.data: {kind: synthetic_classification, samples: 10, dim: 192, classes: 10, held_out: 0.1, shape: [3, 8, 8]}
  algorithm.participants: 4
  schedule.horizon: 2
  record.every: 1
