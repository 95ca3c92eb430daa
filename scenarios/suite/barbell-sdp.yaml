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
select: {to: distance=1e-4, cost: communications, seeds: [100]}
schedule: {horizon: 150}
record: {metrics: [distance]}
seeds: 3
short: {baselines: [dadao], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command.
  tuned:
    dadao: {problem.L: 0.664, problem.mu: 0.1, algorithm.init: local}
    a2cid2: {algorithm.step: 0.146, algorithm.momentum: 0.0}
    gossip_sgd: {algorithm.step: 0.121, algorithm.momentum: 0.097}
    continuized: {problem.L: 0.417, problem.mu: 0.129}
  unsettled: []
