# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-california-control
claim: >-
  These runs check `paper/diff2-california`. They repeat its selected cells without noise, and run the cells that the
  final gradient of its tuning would select in place of the loss. (22 minutes.) It needs `fedsim data get
  california_housing`.
seed: 10
seeds: 5
data_seed: 0
topology: {kind: server, n: 10}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  hidden: [10]
  activation: softplus
  initial: uniform
  data: {kind: california_housing, normalise: columns, held_out: 0.2, target: max}
  partition: {kind: round_robin}
start: {kind: problem}
algorithm: {kind: dp_gd, eta: 0.03125, clip_grad: 10}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 2000}
record: {every: 25, step: 1.0, metrics: [loss, test_loss, stationarity]}
variants:
  DIFF2-GD, epsilon 3, by the gradient:
    algorithm: &diff2 {kind: diff2_gd, eta: 0.03125, clip_grad: 10, restart_period: 20, clip_diff: 10}
  DP-GD, epsilon 3, by the gradient: {algorithm.eta: 0.015625}
  DP-GD, epsilon 5, by the gradient: {algorithm.eta: 0.015625, privacy.epsilon: 5}
  # Without noise, all seeds give the same run.
  DIFF2-GD, no noise: {algorithm: *diff2, privacy: null, seeds: 1}
  DP-GD, no noise: {privacy: null, seeds: 1}
  DIFF2-GD, no noise, step 1/16: {algorithm: {<<: *diff2, eta: 0.0625}, privacy: null, seeds: 1}
  DP-GD, no noise, step 1/16: {algorithm.eta: 0.0625, privacy: null, seeds: 1}
  GD: {algorithm: {kind: allreduce_sgd, eta: 0.25}, privacy: null, seeds: 1}
short:
  problem.data: {kind: synthetic_regression, samples: 20, dim: 8, held_out: 0.2}
  schedule.horizon: 2
  seeds: 1
