# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-metric
claim: >-
  Every client has three of ten digits, and the methods optimise the mean of the clients' own F1 scores from a trained
  start. Within 11,000 function values, no method improves it much (from 0.379 to between 0.385 and 0.41), and the F1
  score over all records does not improve (from 0.758 to between 0.745 and 0.759). A client scores only 128 records, so
  most nearby queries return the same value. This cannot test the paper's claim, which `paper/fzoos-adult` does. One
  minute. The methods have fixed values, and are not tuned.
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
