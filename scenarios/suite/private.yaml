# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/private algorithm.kind=mine.py:Mine`
name: suite-private
claim: >-
  A non-convex problem with differential privacy on a ring of 8 nodes.
topology: {kind: ring, n: 8}
problem: {kind: shared_curvature, records: 2000, dim: 10}
privacy: {epsilon: 3, delta: 1.0e-5, trust: local}
select: {metric: stationarity, seeds: [100]}
schedule: {horizon: 200}
record: {every: 23, metrics: [stationarity]}
seeds: 5
short: {baselines: [diff2_gossip], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
