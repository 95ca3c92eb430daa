# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-adult
claim: >-
  The precision of a classifier has no gradient. All methods raise it on Adult. With the paper's step of 0.01,
  SCAFFOLD-II gains most within 14,700 queries, and FZooS and FedProx least. (Shu et al., FZooS, 2023, section 6.3; 15
  minutes.) It needs `fedsim data get adult`. `paper/fzoos-adult-tuned` tunes the steps.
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
select: {metric: loss, at: {queries: 14700}}
variants:
  # Its rounds need half the queries.
  FZooS: {schedule.horizon: 20}
  FedZO: {algorithm.kind: fedzo}
  FedProx: {algorithm.kind: fedprox_zo}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo}
short: {problem.data: {kind: breast_cancer, normalise: columns}, schedule.horizon: 1, seeds: 1, algorithm.local_steps: 2}
