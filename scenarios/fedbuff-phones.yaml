# yaml-language-server: $schema=../fedsim/schema.json
name: fedbuff-phones
claim: >-
  On fifty phones of different speed, the order depends on the level. FedBuff, whose server does not wait, arrives first
  at 75 % test accuracy (after 7.6 s, and FedAvg after 15 s). But it does not stay there, because fast phones have more
  influence. Only FedAvg does, and it reaches 81 % within a minute. FedBuff wins at 70 %: `fedsim compare FOLDER --to
  test_accuracy=0.7`. The methods have fixed values, and are not tuned.
question: {to: test_accuracy=0.75, cost: cluster_seconds}
seed: 0
topology: {kind: server, n: 50}
problem:
  kind: multinomial
  data: {kind: digits, normalise: rows, held_out: 0.2}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 5}
  l2: 0.01
  weights: uniform
cluster:
  file: phones
  compute: {gradient_seconds: 0.1, speed: {lognormal: 1.0}}
schedule: {horizon: 3000}
stop: {cluster_seconds: 60}
record: {every: 10, metrics: [test_accuracy]}
algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}
variants:
  FedAvg: {record.every: 1}
  FedAsync: {algorithm: {kind: fedasync, mixing: 0.1, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
  FedBuff: {algorithm: {kind: fedbuff, buffer: 10, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
short: {schedule.horizon: 10}
