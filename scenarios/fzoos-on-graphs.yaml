# yaml-language-server: $schema=../fedsim/schema.json
name: fzoos-on-graphs
claim: >-
  FZooS reaches a squared distance of 0.001 with 12 % more queries on a ring than with a server, and with 6 % more on
  the Abilene network, which is no clear difference. All three first arrive there much earlier, and leave it again. For
  this, it mixes 10 and 13 times in each exchange, and a round sends 10 and 17 times the bytes: `fedsim compare FOLDER
  --at round=1 --columns bytes`. After 20 rounds on the ring, the median is 0.00044, and 0.005 with one mixing. The step
  sizes are the defaults. `suite/attack` and `suite/black-box` have tuned rivals. (Five minutes.)
question: {to: distance=1e-3, cost: queries}
seeds: 3
data_seed: each
topology: {kind: ring, n: 11}
problem: {kind: synthetic_quadratic, dim: 30, heterogeneity: 5}
start: {kind: problem}
algorithm: {kind: fzoos_gossip, features: 1000, feature_scale: 1, gamma: 1}
schedule: {horizon: 20}
record: {metrics: [distance, loss, consensus]}
variants:
  FZooS, server:
    topology: {kind: server, n: 11}
    algorithm: {kind: fzoos, features: 1000, feature_scale: 1, gamma: 1}
  FZooS, ring: {}
  FZooS, ring, one mixing: {algorithm.gossip: 1}
  FZooS, Abilene: {topology: {file: abilene.yaml}}
short: {schedule.horizon: 1, seeds: 1, problem.dim: 5}
