# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-fashion
claim: >-
  In an attack on the 784 pixels of 15 images of Fashion-MNIST, FZooS typically needs less than half the queries of
  each rival in its paper. Every seed has another image, and a run ends at its success. (Shu et al., FZooS, 2023,
  section 6.2; 12 minutes.) It needs `fedsim data get fashion_mnist`. The methods have fixed values, whereas
  `suite/attack` tunes them.
seeds: 15
data_seed: each
topology: {kind: server, n: 10}
problem: {kind: attack, epsilon: 0.3, data: {kind: fashion_mnist}, partition: {kind: shards, shards: 7, seed: 0}}
start: {kind: problem}
algorithm: {kind: fzoos, local_steps: 5}
schedule: {horizon: 100}
stop: {success: 1}
record: {every: 1, metrics: [loss, success]}
variants:
  FZooS: {}
  FedZO: {algorithm: {kind: fedzo, local_steps: 5}}
  FedProx: {algorithm: {kind: fedprox_zo, local_steps: 5}}
  SCAFFOLD-I: {algorithm: {kind: scaffold_zo, local_steps: 5, option: 1}}
  SCAFFOLD-II: {algorithm: {kind: scaffold_zo, local_steps: 5}}
short: {problem.data: {kind: digits}, topology.n: 2, problem.partition.shards: 10, schedule.horizon: 1, seeds: 1}
