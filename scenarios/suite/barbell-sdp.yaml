# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/barbell-sdp algorithm.kind=mine.py:Mine`
name: suite-barbell-sdp
claim: >-
  The task `barbell` with optimised gossip rates, which only asynchronous methods have.
topology: {kind: barbell, clique: 5}
rates: {kind: sdp}
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
select: {to: distance=1e-4, cost: communications, budget: 10000, seeds: [100]}
schedule: {horizon: 20000}  # for methods that need one
record: {metrics: [distance]}
seeds: 3
short: {baselines: [dadao], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.183, problem.mu: 0.164, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 2.07}
    a2cid2: {algorithm.step: 0.0215, algorithm.momentum: 0.333, algorithm.equalise_speeds: true, schedule.ratio: 1.8}
    gossip_sgd: {algorithm.step: 0.0182, algorithm.momentum: 0.622, algorithm.equalise_speeds: true, schedule.ratio: 1.03}
    continuized: {problem.L: 0.417, problem.mu: 0.129}
  unsettled: [dadao, a2cid2, gossip_sgd]
  task: x10f11d5984
