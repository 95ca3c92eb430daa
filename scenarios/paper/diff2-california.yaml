# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-california
claim: >-
  With the paper's network on California Housing, DIFF2-GD has no reliable lead over DP-GD at epsilon 3 and 5. Each
  selects from six cells of the paper's grid, which is not the authors' protocol. (Murata & Suzuki, ICML 2023; 45 minutes
  on one core.) It needs `fedsim data get california_housing`.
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
algorithm: {kind: dp_gd, eta: 0.125}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 2000}
record: {every: 25, step: 1.0, metrics: [loss, test_loss, stationarity]}
sweep: {algorithm.eta: [0.015625, 0.03125, 0.0625]}
select: {metric: loss, seeds: [110, 111, 112]}
variants:
  DIFF2-GD, epsilon 3: &diff2
    algorithm: {kind: diff2_gd, restart_period: 20, clip_diff: 10}
    sweep.algorithm.clip_grad: [3, 10]
  DP-GD, epsilon 3: &dp_gd
    sweep.algorithm.clip_grad: [3, 10]
  DIFF2-GD, epsilon 5: {<<: *diff2, privacy.epsilon: 5}
  DP-GD, epsilon 5: {<<: *dp_gd, privacy.epsilon: 5}
short:
  problem.data: {kind: synthetic_regression, samples: 20, dim: 8, held_out: 0.2}
  sweep.algorithm.eta: [0.03125]
  schedule.horizon: 2
  select.seeds: [110]
  seeds: 1
