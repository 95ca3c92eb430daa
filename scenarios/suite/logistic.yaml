# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/logistic algorithm.kind=mine.py:Mine`
name: suite-logistic
claim: >-
  Logistic regression on a ring of 8 nodes, if gradients are expensive.
topology: {kind: ring, n: 8}
problem:
  kind: logistic
  l2: 0.02
  data: {kind: breast_cancer, normalise: columns}
select: {to: distance=1e-5, cost: gradients, seeds: [100]}
schedule: {horizon: 200}
record: {metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
