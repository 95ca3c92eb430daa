# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-adult-tuned
claim: >-
  If each method selects one of three steps, FZooS is ahead of the rivals in its paper: within 7,350 queries, it raises
  the clients' mean precision on Adult most. (Shu et al., FZooS, 2023, section 6.3; 11 minutes.) It needs `fedsim data
  get adult`. `paper/fzoos-adult` has the paper's step.
seed: 10
seeds: 5
data_seed: each
topology: {kind: server, n: 7}
problem:
  kind: metric_optimisation
  metric: precision
  hidden: []
  iterations: 50
  data: {kind: adult, normalise: columns}
  partition: {kind: dirichlet, alpha: 5.0}
start: {kind: problem}
algorithm: {kind: fzoos}
schedule: {horizon: 10}
record: {every: 1, metrics: [loss, precision]}
stop: {queries: 7350}
sweep: {algorithm.lr: [0.01, 0.03, 0.1]}
select: {metric: loss, at: {queries: 7350}}
variants:
  # Its rounds need half the queries.
  FZooS: {schedule.horizon: 20}
  FedZO: {algorithm.kind: fedzo}
  FedProx: {algorithm.kind: fedprox_zo}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo}
short:
  problem.data: {kind: breast_cancer, normalise: columns}
  sweep.algorithm.lr: [0.03]
  algorithm.local_steps: 2
  schedule.horizon: 1
  seeds: 1
