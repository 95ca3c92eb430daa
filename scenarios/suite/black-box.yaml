# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/black-box algorithm.kind=mine.py:Mine`
name: suite-black-box
claim: >-
  A quadratic of 10 variables on a ring of 5 nodes, which only see noisy values of their functions.
topology: {kind: ring, n: 5}
problem: {kind: synthetic_quadratic, dim: 10, heterogeneity: 5, noise: 0.001}
start: {kind: problem}
algorithm: {local_steps: 2}
select: {metric: suboptimality, at: {queries: 2500}, seeds: [100, 101, 102]}
schedule: {horizon: 300}
seeds: 5
variants:
  fedzo_gossip along coordinates: {algorithm: {kind: fedzo_gossip, optimiser: {kind: sgd}, estimator: {kind: coordinate}}}
short: {baselines: [fedzo_gossip], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    fedzo_gossip along coordinates: {algorithm.optimiser.step: 0.00517, algorithm.estimator.directions: 3, algorithm.estimator.smoothing: 0.00774}
    fzoos_gossip: {algorithm.optimiser.step: 0.00434, algorithm.active: 1, algorithm.server_active: 1, algorithm.radius: 0.206, algorithm.noise_level: 0.0}
    fedzo_gossip: {algorithm.optimiser.step: 0.0212, algorithm.estimator.directions: 2, algorithm.estimator.smoothing: 0.000767}
  unsettled: []
  task: x896c24245d
