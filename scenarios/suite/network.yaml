# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/network algorithm.kind=mine.py:Mine`
name: suite-network
claim: >-
  A small neural network on a ring of 5 nodes, each with about two of the ten digits.
topology: {kind: ring, n: 5}
problem:
  kind: module
  hidden: [16]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  weights: uniform
  partition: {kind: sorted}
algorithm: {batch: {size: 16}, local_steps: 2, compress: {kind: top_k, ratio: 0.2}}
select: {metric: loss, at: {bytes: 3.0e+6}, seeds: [100]}
schedule: {horizon: 1000}
record: {every: 5, metrics: [loss]}
seeds: 5
short: {baselines: [decentralized_sgd], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
