# yaml-language-server: $schema=../fedsim/schema.json
name: alone-or-together
claim: >-
  Eight clients have digits with unequal shares of the classes. On their own test records, softmax regression has a mean
  accuracy of 0.88 if every client trains alone, 0.94 with FedAvg, and 0.965 if one model trains on the records of all.
  A few seconds. The methods have fixed values, and are not tuned.
seed: 0
seeds: 3
topology: {kind: server, n: 8}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  model: softmax
  data: {kind: digits, normalise: columns}
  partition: {kind: dirichlet, alpha: 1, min_size: 20, held_out: 0.6, seed: 0}
algorithm: &local
  kind: fedavg
  epochs: 2
  batch: {size: 10}
  optimiser: {kind: sgd, step: 0.05}
schedule: {horizon: 20}
record: {every: 5, metrics: [own_test_accuracy, own_test_accuracy.worst, own_test_loss]}
variants:
  alone: {algorithm: {<<: *local, kind: local_only}}
  FedAvg: {}
  centralised: {algorithm: {<<: *local, kind: centralised}}
short: {schedule.horizon: 2, record.every: 1, seeds: 1}
