name: defences
claim: Robust rules stop attacks that defeat the mean, but cost accuracy.
topology: {kind: server, n: 15}
problem:
  kind: multinomial
  l2: 0.001
  weights: uniform
  data: {kind: digits, normalise: columns, held_out: 0.25}
  partition: {kind: dirichlet_labels, alpha: 3}
algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 0.2}}
adversary: {nodes: 3}
schedule: {horizon: 30}
record:
  every: 3
  metrics: [test_accuracy, test_backdoor_accuracy]
  tests: {backdoor: &trigger {kind: backdoor, target: 0, features: [0, 7, 56], value: 10}}
sweep:
  algorithm.robust: [null, {kind: median}, {kind: multi_krum, bad: 3}, {kind: bulyan, bad: 3}]
  adversary: [{nodes: 3, kind: ipm, strength: 5}, {nodes: 3, kind: alie, strength: 1.5}, {nodes: 3, records: *trigger}]
