# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-metric
claim: >-
  Every client has three of ten digits, and the methods optimise the mean of the clients' own F1 scores from a trained
  start. Within 11,000 function values, no method improves it much: `loss`, which is 1 minus this mean, falls from 0.62
  to no less than 0.6. The F1 score over all records does not improve: `fedsim plot FOLDER --metric f1`. A client scores
  only 128 records, so most nearby queries return the same value. This cannot test the paper's claim, which
  `paper/fzoos-adult` does. Four minutes. The methods have fixed values, and are not tuned.
question: {metric: loss}
seed: 0
seeds: 3
data_seed: 0
topology: {kind: server, n: 7}
problem:
  kind: metric_optimisation
  metric: f1
  hidden: [6]
  data: {kind: digits}
  partition: {kind: shards, shards: 3}
start: {kind: problem}
algorithm: {kind: fzoos}
schedule: {horizon: 15}
record: {metrics: [loss, f1]}
variants:
  FZooS: {algorithm.features: 2000}
  FZooS, gamma 1: {algorithm.features: 2000, algorithm.gamma: 1.0}
  FedZO: {algorithm.kind: fedzo, schedule.horizon: 8}
  FedProx: {algorithm.kind: fedprox_zo, schedule.horizon: 8}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1, schedule.horizon: 8}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo, schedule.horizon: 8}
short: {schedule.horizon: 1, seeds: 1, algorithm.local_steps: 2}
