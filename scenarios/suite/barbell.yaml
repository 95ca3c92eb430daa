# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/barbell algorithm.kind=mine.py:Mine`
name: suite-barbell
claim: >-
  Logistic regression on two cliques of 5 nodes with one edge between them, and sorted labels.
topology: {kind: barbell, clique: 5}
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
select: {to: distance=1e-4, cost: communications, seeds: [100]}
schedule: {horizon: 150}
record: {metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
