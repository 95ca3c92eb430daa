# yaml-language-server: $schema=../fedsim/schema.json
name: niid-bench
claim: >-
  FedAvg on the partitions of NIID-Bench (Li, Diao, Chen & He, ICDE 2022, arXiv 2102.02079), with the names of its
  script: CIFAR-10, ten clients, all in every round, ten epochs in batches of 64, 50 rounds. Accuracies of Table III,
  as quoted by other papers: homo 70.4 %, noniid-labeldir with beta 0.5 68.2 %, noniid-#label1 10.0 %, noniid-#label2
  49.8 %, noniid-#label3 58.3 %, iid-diff-quantity with beta 0.5 72.0 %. For a GPU (engine.device=cuda). It has not
  been run at full length yet. It needs torchvision's download of CIFAR-10 in problem.data.folder; the short form uses
  synthetic images.
topology: {kind: server, n: 10}
problem:
  kind: module
  model: lenet5
  dtype: float32
  augment: crop_and_flip
  data: {kind: cifar10, folder: data}
algorithm:
  kind: fedavg
  epochs: 10
  batch: {size: 64}
  optimiser: {kind: sgd, step: 0.01, momentum: 0.9, weight_decay: 1.0e-5}
schedule: {horizon: 50}
record: {every: 5, metrics: [test_accuracy, test_loss]}
variants:
  homo: {problem.partition: homo}
  noniid-labeldir: {problem.partition: {kind: noniid-labeldir, alpha: 0.5}}
  "noniid-#label1": {problem.partition: "noniid-#label1"}
  "noniid-#label2": {problem.partition: "noniid-#label2"}
  "noniid-#label3": {problem.partition: "noniid-#label3"}
  iid-diff-quantity: {problem.partition: {kind: iid-diff-quantity, alpha: 0.5}}
short:
  problem.data: {kind: synthetic_classification, samples: 40, dim: 256, classes: 10, held_out: 0.1, shape: [1, 16, 16]}
  algorithm.epochs: 1
  algorithm.batch.size: 32
  schedule.horizon: 2
  record.every: 1
