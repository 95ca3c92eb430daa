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
    dadao: {problem.L: 0.207, problem.mu: 0.177, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 8.28}
    a2cid2: {algorithm.step: 0.000639, algorithm.momentum: 0.851, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    gossip_sgd: {algorithm.step: 0.00345, algorithm.momentum: 0.0, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    continuized: {problem.L: 0.383, problem.mu: 0.132}
  unsettled: [gossip_sgd]
  task: x10f11d5984
