# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/sparse algorithm.kind=mine.py:Mine`
name: suite-sparse
claim: >-
  Logistic regression with an l1 term on a ring of 8 nodes, with sorted labels and top-k compression.
topology: {kind: ring, n: 8}
problem:
  kind: logistic
  l2: 0.05
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 0.02}
algorithm: {compress: {kind: top_k, ratio: 0.2}}
select: {to: distance=1e-5, cost: bytes, seeds: [100]}
schedule: {horizon: 250}
record: {metrics: [distance]}
seeds: 3
short: {baselines: [cdproxsgt], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
