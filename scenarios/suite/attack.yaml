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
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    fzoos with 500 features:
      - {algorithm.optimiser.step: 17.6, algorithm.local_steps: 1, algorithm.active: 1, algorithm.server_active: 4, algorithm.radius: 0.00224}
      - {algorithm.optimiser.step: 0.497, algorithm.local_steps: 1, algorithm.active: 2, algorithm.server_active: 2, algorithm.radius: 0.00175}
      - {algorithm.optimiser.step: 3.56, algorithm.local_steps: 1, algorithm.active: 7, algorithm.server_active: 3, algorithm.radius: 0.00212}
      - {algorithm.optimiser.step: 2.58, algorithm.local_steps: 1, algorithm.active: 4, algorithm.server_active: 1, algorithm.radius: 0.00212}
      - {algorithm.optimiser.step: 1.84, algorithm.local_steps: 1, algorithm.active: 13, algorithm.server_active: 2, algorithm.radius: 0.000202}
    fd_sgd along coordinates: {algorithm.step: 0.784, algorithm.estimator.directions: 42, algorithm.estimator.smoothing: 0.00854}
    fd_sgd:
      - {algorithm.step: 0.09, algorithm.estimator.directions: 8, algorithm.estimator.smoothing: 0.01}
      - {algorithm.step: 0.0591, algorithm.estimator.directions: 4, algorithm.estimator.smoothing: 0.0063}
      - {algorithm.step: 0.133, algorithm.estimator.directions: 10, algorithm.estimator.smoothing: 0.123}
      - {algorithm.step: 0.0431, algorithm.estimator.directions: 3, algorithm.estimator.smoothing: 0.0128}
      - {algorithm.step: 0.0894, algorithm.estimator.directions: 9, algorithm.estimator.smoothing: 0.0173}
    fedzo: {algorithm.optimiser.step: 0.171, algorithm.local_steps: 1, algorithm.estimator.directions: 10, algorithm.estimator.smoothing: 0.01}
    scaffold_zo: {algorithm.optimiser.step: 0.211, algorithm.local_steps: 1, algorithm.estimator.directions: 9, algorithm.estimator.smoothing: 0.00376, algorithm.option: 2}
  unsettled: [fedzo, scaffold_zo]
  task: x2ed0452ee7
