# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/private algorithm.kind=mine.py:Mine`
name: suite-private
claim: >-
  A non-convex problem with differential privacy on a ring of 8 nodes. The metric `stationarity` is the squared
  gradient mapping.
topology: {kind: ring, n: 8}
problem: {kind: shared_curvature, records: 2000, dim: 10}
privacy: {epsilon: 3, delta: 1.0e-5, trust: local}
select: {metric: stationarity, seeds: [100, 101, 102]}
schedule: {horizon: 200}
record: {every: 23, metrics: [stationarity]}
seeds: 5
short: {baselines: [diff2_gossip], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    diff2_gossip: {algorithm.eta: 54.4, algorithm.clip_grad: 0.158, algorithm.clip_diff: 0.578, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
    dp_gossip: {algorithm.eta: 517.0, algorithm.clip_grad: 0.0102, algorithm.eta.decay: cosine}
  unsettled: [diff2_gossip, dp_gossip]
  task: x9bfc02c19c
