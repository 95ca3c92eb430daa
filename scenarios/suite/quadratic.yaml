# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/quadratic algorithm.kind=mine.py:Mine`
name: suite-quadratic
claim: >-
  Quadratics with the condition number 100 on a ring of 8 nodes.
topology: {kind: ring, n: 8}
problem:
  kind: quadratic
  # All nodes share their flattest direction, so the mean is ill-conditioned, too.
  curvatures: [[1, 19, 100], [1, 1, 63], [1, 1, 58], [1, 67, 91], [1, 16, 99], [1, 12, 87], [1, 74, 64], [1, 1, 91]]
  centres: [[-1.3, 0.8, -0.2], [0.3, 0.5, 0.7], [1.4, 2.0, 0.9], [2.4, 0.3, 1.4],
    [1.9, 1.1, 0.3], [0.1, 0.5, 1.2], [-0.0, 0.8, 0.8], [1.5, 1.2, 1.4]]
select: {to: distance=1e-4, cost: communications, seeds: [100]}
schedule: {horizon: 300}
record: {every: 2, metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
