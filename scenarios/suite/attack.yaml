# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/attack algorithm.kind=mine.py:Mine`
name: suite-attack
claim: >-
  A black-box attack on the classifiers of 5 clients, which may change each of 64 pixels by a fifth of its range. Every
  seed has another image. The loss is the mean margin, and the attack succeeds below 0.
topology: {kind: server, n: 5}
problem: {kind: attack, epsilon: 0.2, hidden: [16], data: {kind: digits}, partition: {kind: shards, shards: 7, seed: 0}}
start: {kind: problem}
select: {metric: loss, at: {queries: 500}, seeds: [100, 101, 102]}
schedule: {horizon: 100}
record: {metrics: [loss]}
seeds: 5
data_seed: each
variants:
  fzoos with 500 features: {algorithm: {kind: fzoos, features: 500}}
  fd_sgd along coordinates: {algorithm: {kind: fd_sgd, estimator: {kind: coordinate}}}
short: {baselines: [], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 2}
baselines: [fd_sgd, fedzo, scaffold_zo]
