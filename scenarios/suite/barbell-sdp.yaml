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
select: {to: distance=1e-4, cost: communications, budget: 10000, seeds: [100, 101, 102]}
schedule: {horizon: 20000}  # for methods that need one
record: {metrics: [distance]}
seeds: 3
short: {baselines: [dadao], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.215, problem.mu: 0.182, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 15.4}
    a2cid2: {algorithm.step: 0.000113, algorithm.momentum: 0.987, algorithm.equalise_speeds: false, schedule.ratio: 7.88}
    gossip_sgd: {algorithm.step: 0.0342, algorithm.momentum: 0.0, algorithm.equalise_speeds: false, schedule.ratio: 1.49}
    continuized: {problem.L: 0.457, problem.mu: 0.13}
  unsettled: []
  task: x10f11d5984
