# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/federated algorithm.kind=mine.py:Mine`
name: suite-federated
claim: >-
  A small neural network on 10 clients with very different labels, of which 5 take part in a round.
topology: {kind: server, n: 10}
problem:
  kind: module
  hidden: [16]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  weights: uniform
  partition: {kind: dirichlet, alpha: 0.05, min_size: 20, validation: 0.2, seed: 0}
algorithm: {participants: 5, local_steps: 5, batch: {size: 16}}
select: {metric: validation_loss, seeds: [100]}
schedule: {horizon: 12}
seeds: 5
short: {baselines: [fedavg], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines: all
