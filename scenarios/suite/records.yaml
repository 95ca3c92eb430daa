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
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {problem.records: 300}
      values:
        dp_gossip with a constant step: {algorithm.eta: 4.54, algorithm.clip_grad: 0.0394, algorithm.eta.decay: none}
        diff2_gossip: {algorithm.eta: 3.92, algorithm.clip_grad: 0.291, algorithm.clip_diff: 0.162, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 6070.0, algorithm.clip_grad: 0.000265, algorithm.eta.decay: cosine}
      unsettled: [diff2_gossip]
    - report: {problem.records: 3000}
      values:
        dp_gossip with a constant step: {algorithm.eta: 2.13, algorithm.clip_grad: 0.266, algorithm.eta.decay: none}
        diff2_gossip: {algorithm.eta: 973.0, algorithm.clip_grad: 0.0116, algorithm.clip_diff: 0.695, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 973.0, algorithm.clip_grad: 0.0116, algorithm.eta.decay: cosine}
      unsettled: [diff2_gossip]
    - report: {problem.records: 30000}
      values:
        dp_gossip with a constant step: {algorithm.eta: 1.99, algorithm.clip_grad: 0.366, algorithm.eta.decay: none}
        diff2_gossip: {algorithm.eta: 1460.0, algorithm.clip_grad: 0.0189, algorithm.clip_diff: 0.307, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 1460.0, algorithm.clip_grad: 0.0189, algorithm.eta.decay: cosine}
      unsettled: [diff2_gossip, dp_gossip]
  task: x60d5831414
