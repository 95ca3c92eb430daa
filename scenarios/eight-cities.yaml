# yaml-language-server: $schema=../fedsim/schema.json
name: eight-cities
claim: >-
  Between eight cities, DiLoCo reaches a loss of 0.5 first. Among the methods that communicate in every step, gossip on
  the fastest tree needs about half the time of a ring all-reduce.
seed: 0
seeds: 5
topology: {kind: server, n: 8}
problem:
  kind: multinomial
  data: {kind: digits, normalise: rows, held_out: 0.2}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 32}
  weights: uniform
  l2: 0.0001
cluster:
  compute: {gradient_seconds: 0.25}
  network: {file: eight-cities.csv} # generated figures, which the file explains
  links: {slowdown: 5000} # this model has 5.1 kB, and represents one of 26 MB
algorithm: {kind: decentralized_sgd, lr: 32, batch: {size: 16}}
schedule: {horizon: 300}
stop: {cluster_seconds: 250}
record: {every: 1, metrics: [loss, test_accuracy]}
variants:
  ring all-reduce: {algorithm: {kind: allreduce_sgd, batch: {size: 16}}, cluster.network.sum: ring}
  server: {algorithm: {kind: allreduce_sgd, batch: {size: 16}}}
  DiLoCo: {algorithm: {kind: diloco, local_steps: 8, batch: {size: 16}, optimiser: {kind: sgd}}}
  gossip on a ring in alphabetical order: {topology: {kind: ring, n: 8}}
  gossip on the fastest ring: {topology: {kind: fastest_ring, network: eight-cities.csv, megabytes: 26}}
  gossip on the fastest tree: {topology: {kind: fastest_tree, network: eight-cities.csv, megabytes: 26}}
sweep: {algorithm.lr: [8, 16, 32, 64, 128]}
select: {to: loss=0.5, cost: cluster_seconds}
short: {seeds: 1, schedule.horizon: 4, sweep.algorithm.lr: [16]}
