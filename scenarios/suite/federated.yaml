# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/federated algorithm.kind=mine.py:Mine`
name: suite-federated
claim: >-
  A small neural network on 10 clients with very different labels, of which 5 take part in a round.
topology: {kind: server, n: 10}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  hidden: [16]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  weights: uniform
  partition: {kind: dirichlet, alpha: 0.05, min_size: 20, validation: 0.2, seed: 0}
algorithm: {participants: 5, local_steps: 5, batch: {size: 16}}
select: {metric: validation_loss, seeds: [100, 101, 102]}
schedule: {horizon: 12}
seeds: 5
short: {baselines: [fedavg], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    fedavg: {algorithm.optimiser.step: 2.26, algorithm.optimiser.step.decay: none}
    fedprox: {algorithm.optimiser.step: 1.6, algorithm.gamma: 0.0, algorithm.optimiser.step.decay: none}
    fedsam: {algorithm.optimiser.step: 1.6, algorithm.rho: 0.0, algorithm.optimiser.step.decay: none}
    scaffold: {algorithm.optimiser.step: 1.18, algorithm.option: 2, algorithm.optimiser.step.decay: none}
    fednova: {algorithm.optimiser.step: 2.26, algorithm.optimiser.step.decay: none}
    feddyn: {algorithm.optimiser.step: 0.6, algorithm.alpha: 0.0704, algorithm.optimiser.step.decay: none}
    diloco: {algorithm.optimiser.step: 0.429, algorithm.server.step: 1.54, algorithm.server.momentum: 0.658, algorithm.optimiser.step.decay: none}
    moon: {algorithm.optimiser.step: 1.6, algorithm.gamma: 0.0, algorithm.optimiser.step.decay: none}
    ef21: {algorithm.eta: 1.6, algorithm.eta.decay: none}
    diana: {algorithm.eta: 0.835, algorithm.eta.decay: none}
    fedavgm: {algorithm.optimiser.step: 0.258, algorithm.server.step: 5.06, algorithm.server.momentum: 0.172, algorithm.optimiser.step.decay: none}
    fedadam: {algorithm.optimiser.step: 0.5, algorithm.server.step: 0.0576, algorithm.optimiser.step.decay: none}
  unsettled: []
  task: xd363e23f87
