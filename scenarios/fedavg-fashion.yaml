# yaml-language-server: $schema=../fedsim/schema.json
name: fedavg-fashion
claim: >-
  Label-sorted Fashion-MNIST, with ten of twenty clients in each round. After 60 rounds, twenty local steps reach an
  accuracy of 0.77, and one local step 0.68, with the same bytes. FedProx makes no difference here. SCAFFOLD reaches
  0.82 for twice the bytes per round, and needs a third of FedAvg's rounds to 0.7. One minute. The methods have fixed
  values, and are not tuned.
seed: 0
seeds: 2
topology: {kind: server, n: 20}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  hidden: [32]
  data: {kind: fashion_mnist, held_out: 0.1}
  partition: {kind: shards, shards: 2, seed: 0}
start: {kind: problem}
algorithm:
  kind: fedavg
  local_steps: 20
  batch: {size: 32, kind: epoch}
  optimiser: {kind: sgd, step: 0.05}
  participants: 10
schedule: {horizon: 60}
record: {every: 10, metrics: [test_loss, test_accuracy]}
variants:
  FedAvg: {}
  FedProx:
    algorithm: {kind: fedprox, gamma: 0.1, local_steps: 20, batch: {size: 32, kind: epoch}, optimiser: {kind: sgd, step: 0.05}, participants: 10}
  SCAFFOLD:
    algorithm: {kind: scaffold, local_steps: 20, batch: {size: 32, kind: epoch}, optimiser: {kind: sgd, step: 0.05}, participants: 10}
  one local step:
    algorithm: {kind: fedavg, local_steps: 1, batch: {size: 32, kind: epoch}, optimiser: {kind: sgd, step: 0.05}, participants: 10}
short: {schedule.horizon: 2, record.every: 1, seeds: 1}
