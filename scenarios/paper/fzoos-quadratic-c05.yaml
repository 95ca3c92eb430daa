# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-quadratic-c05
claim: >-
  With little heterogeneity (C = 0.5, 300 dimensions, five clients), FZooS comes within a distance of 1 of the optimum
  with a quarter of FedZO's function values. It sends twenty times as many bytes, because 10,000 random features are
  sent in every round. (Shu et al., FZooS, 2023, section 6.1; two and a half minutes.) The methods have fixed values,
  whereas `suite/query-time` tunes them.
question: {to: distance=1, cost: queries}
seed: 1234
seeds: 3
data_seed: each
topology: {kind: server, n: 5}
problem: {kind: synthetic_quadratic, dim: 300, heterogeneity: 0.5}
start: {kind: problem}
algorithm: {kind: fzoos}
schedule: {horizon: 20}
record: {metrics: [loss, distance]}
variants:
  FZooS: {}
  FedZO: {algorithm.kind: fedzo, schedule.horizon: 40}
  FedProx: {algorithm.kind: fedprox_zo, schedule.horizon: 40}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1, schedule.horizon: 40}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo, schedule.horizon: 40}
short: {schedule.horizon: 2, seeds: 1, problem.dim: 20}
