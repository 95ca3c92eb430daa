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
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    fedavg: {algorithm.optimiser.step: 1.6}
    fedprox: {algorithm.optimiser.step: 2.29, algorithm.gamma: 0.00341}
    scaffold: {algorithm.optimiser.step: 0.972, algorithm.option: 2}
    fednova: {algorithm.optimiser.step: 1.6}
    feddyn: {algorithm.optimiser.step: 0.851, algorithm.alpha: 0.0688}
    diloco: {algorithm.optimiser.step: 0.66, algorithm.server.step: 1.26, algorithm.server.momentum: 0.664}
    moon: {algorithm.optimiser.step: 1.69, algorithm.gamma: 0.0106}
    ef21: {algorithm.eta: 1.6}
    diana: {algorithm.eta: 0.835}
    fedavgm: {algorithm.optimiser.step: 0.667, algorithm.server.step: 2.25, algorithm.server.momentum: 0.339}
    fedadam: {algorithm.optimiser.step: 0.397, algorithm.server.step: 0.0613}
  unsettled: []
  task: x2f0b868d52
