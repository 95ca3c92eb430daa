# yaml-language-server: $schema=../fedsim/schema.json
name: router-on-graphs
claim: >-
  Hosts with different favourite experts balance them as well by gossip as by a global sum. After 900 steps on one
  batch, MaxVio is at most 0.02 and the score is that of the optimum, on a ring and on a social network. Hosts that
  follow their own loads have a MaxVio of 0.03, and lose 3 % of the score. Gossip sends 2 and 2.7 times the bytes of the
  sum: `fedsim compare FOLDER --columns bytes`. (One minute.) The methods have fixed values, whereas `suite/experts`
  tunes them.
seeds: 3
topology: {kind: ring, n: 15}
problem: {kind: router_scores, tokens: 2048, moe_num_experts: 16, moe_top_k: 2, shard: favourite}
data_seed: each
algorithm: {kind: router_replay, bias_rule: sign, bias_sync: gossip}
schedule: {horizon: 900}
record: {every: 5, metrics: [maxvio, score_ratio, bias_spread]}
variants:
  global sum: {topology: {kind: server, n: 15}, algorithm.bias_sync: global}
  gossip, ring: {}
  gossip, Florentine families: {topology: {file: florentine-families.yaml}}
  own loads: {topology: {kind: server, n: 15}, algorithm.bias_sync: local}
short: {schedule.horizon: 10, seeds: 1, problem.tokens: 256}
