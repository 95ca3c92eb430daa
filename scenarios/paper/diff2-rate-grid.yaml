# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-rate-grid
claim: >-
  Other steps and numbers of rounds give DP-GD no better slope than in `paper/diff2-rate`. In the best of twelve cells,
  its mean error still falls like 1/n. `python -m benchmarks.papers diff2-rate-grid` computes the slopes. (22 minutes.)
seed: 10
seeds: 5
topology: {kind: server, n: 2}
problem: {kind: shared_curvature, dim: 10}
algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 200}
record: {every: 1, metrics: [stationarity]}
sweep: {algorithm.eta: [0.5, 1.0, 1.5]}
# The horizons are 0.1, 0.2, 0.4 and 0.8 times the number of records.
variants:
  grid, 500 records: {problem.records: 500, sweep.schedule.horizon: [50, 100, 200, 400]}
  grid, 2000 records: {problem.records: 2000, sweep.schedule.horizon: [200, 400, 800, 1600]}
  grid, 8000 records: {problem.records: 8000, sweep.schedule.horizon: [800, 1600, 3200, 6400]}
short: {sweep: null, schedule.horizon: 6, seeds: 1}
