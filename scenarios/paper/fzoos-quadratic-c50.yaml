# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-quadratic-c50
claim: >-
  With heterogeneity C = 50, the default correction 1/t of FZooS forgets the other clients too fast, and the method
  ends farther away than all baselines. With gamma = 1 it is four times closer than the best baseline after 10,000
  function values. A learned gamma lies between. (Shu et al., FZooS, 2023, section 6.1; six minutes.) The methods have
  fixed values, whereas `suite/query-time` tunes them.
question: {metric: distance, at: {queries: 10000}}
seed: 1234
seeds: 3
data_seed: each
topology: {kind: server, n: 5}
problem: {kind: synthetic_quadratic, dim: 300, heterogeneity: 50}
start: {kind: problem}
algorithm: {kind: fzoos}
schedule: {horizon: 30}
record: {metrics: [loss, distance]}
variants:
  FZooS: {}
  FZooS, gamma 1: {algorithm.gamma: 1.0}
  FZooS, gamma learned: {algorithm.gamma: learned}
  FedZO: {algorithm.kind: fedzo, schedule.horizon: 40}
  FedProx: {algorithm.kind: fedprox_zo, schedule.horizon: 40}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1, schedule.horizon: 40}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo, schedule.horizon: 40}
short: {schedule.horizon: 2, seeds: 1, problem.dim: 20}
