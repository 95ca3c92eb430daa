# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-rate
claim: >-
  On a problem that is ideal for gradient differences, the error of DIFF2-GD falls faster with the number n of records
  than that of DP-GD. The error is the mean of `stationarity` over all rounds, so the table of last values cannot show
  this. In a checkout, `python -m benchmarks.papers diff2-rate FOLDER` computes the means and their slopes, -1.2 and -1.
  The periods grow as in the theory, although notes recommend others. (Murata & Suzuki, ICML 2023; four minutes.)
question: {metric: stationarity}
seed: 10
seeds: 5
topology: {kind: server, n: 2}
problem: {kind: shared_curvature, dim: 10}
algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 200}
record: {every: 1, metrics: [stationarity]}
# The powers are those of the theory. DP-GD has 0.4 n rounds. DIFF2-GD has 0.032 n^(4/3), and the period 0.07 n^(2/3).
variants:
  DP-GD, 500 records: {problem.records: 500, schedule.horizon: 200}
  DP-GD, 2000 records: {problem.records: 2000, schedule.horizon: 800}
  DP-GD, 8000 records: {problem.records: 8000, schedule.horizon: 3200}
  DIFF2-GD, 500 records:
    problem.records: 500
    schedule.horizon: 127
    algorithm: &diff2 {kind: diff2_gd, eta: 1.0, clip_grad: 1.5, clip_diff: 1.0, restart_period: 4}
  DIFF2-GD, 2000 records: {problem.records: 2000, schedule.horizon: 806, algorithm: {<<: *diff2, restart_period: 11}}
  DIFF2-GD, 8000 records: {problem.records: 8000, schedule.horizon: 5120, algorithm: {<<: *diff2, restart_period: 28}}
short: {schedule.horizon: 6, seeds: 1}
