# yaml-language-server: $schema=../fedsim/schema.json
# Three federated methods, each tuned over three parameters with the same number of trials. It needs the extra `tune`.
#   fedsim sweep scenarios/search-federated.yaml
#   fedsim report runs/search-federated
name: search-federated
claim: FedAvgM, FedAdam and SCAFFOLD are compared on digits with skewed labels, after the same search for each of them.
topology: {kind: server, n: 8}
problem:
  kind: multinomial
  l2: 0.001
  data: {kind: digits, normalise: columns}
  partition: {kind: dirichlet, alpha: 0.3, min_size: 10, seed: 0}
  weights: samples
algorithm: {kind: fedavg, local_steps: 3, batch: {size: 16}, optimiser: {kind: sgd}}
schedule: {horizon: 27}
record: {every: 3, metrics: [loss]}
seeds: 3
variants:
  FedAvgM:
    algorithm.server.kind: sgd
    sweep.algorithm.server.step: {log_uniform: [0.1, 10]}
    sweep.algorithm.server.momentum: {uniform: [0, 0.95]}
  FedAdam:
    algorithm.server.kind: adam
    sweep.algorithm.server.step: {log_uniform: [0.01, 1]}
    sweep.algorithm.server.beta1: {uniform: [0, 0.95]}
  SCAFFOLD:
    algorithm: {kind: scaffold, local_steps: 3, batch: {size: 16}, optimiser: {kind: sgd}, server: {kind: sgd}}
    sweep.algorithm.server.step: {log_uniform: [0.1, 10]}
    sweep.algorithm.server.momentum: {uniform: [0, 0.95]}
sweep:
  algorithm.optimiser.step: {log_uniform: [0.001, 10]}
select: {metric: loss, seeds: 1, trials: 36}
short: {select.trials: 4, select.generation: 2, schedule.horizon: 6, seeds: 1}
