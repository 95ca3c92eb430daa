name: digits on twelve clients
claim: Clients with few, skewed records gain from federation. Each method is tuned by the same search.
topology: {kind: server, n: 12}
problem:
  kind: module
  model: softmax
  data: {kind: digits, normalise: columns}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 30, held_out: 0.4, seed: 0}
algorithm: {kind: fedavg, local_steps: 4, batch: {size: 10}, optimiser: {kind: sgd}}
schedule: {horizon: 16}
record: {every: 2, metrics: [own_test_accuracy, own_test_accuracy.worst, own_test_loss]}
seeds: 3
variants:
  FedAvg: {}
  SCAFFOLD:
    algorithm: {kind: scaffold, local_steps: 4, batch: {size: 10}, optimiser: {kind: sgd}}
  alone:
    algorithm: {kind: local_only, local_steps: 4, batch: {size: 10}, optimiser: {kind: sgd}}
sweep: {algorithm.optimiser.step: {log_uniform: [0.003, 10]}}
select: {metric: own_test_accuracy, seeds: 1, trials: 12, generation: 6, halving: {round: [8]}}
