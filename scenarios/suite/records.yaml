# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/records algorithm.kind=mine.py:Mine`
name: suite-records
claim: >-
  A non-convex problem on a ring of 5 nodes at epsilon 3, with 30, 300 and 3,000 records for each of its 10 parameters.
topology: {kind: ring, n: 5}
problem: {kind: shared_curvature, dim: 10}
privacy: {epsilon: 3, delta: 1.0e-5, trust: local}
report: {problem.records: [300, 3000, 30000]}
select: {metric: stationarity, seeds: [100, 101, 102]}
schedule: {horizon: 200}
record: {every: 37, metrics: [stationarity]}
seeds: 5
variants:
  dp_gossip with a constant step: {algorithm.kind: dp_gossip, sweep: {algorithm.eta.decay: [none]}}
short:
  report.problem.records: [300]
  baselines: [diff2_gossip]
  schedule.horizon: 2
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines: [diff2_gossip, dp_gossip]
