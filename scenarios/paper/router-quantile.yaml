# yaml-language-server: $schema=../../fedsim/schema.json
# `router-granite` describes the logits. Its five batches repeat, and a batch is routed before it changes the biases.
# They do not depend on the seed, so `sign` and `prop` are tuned on the very batches that are reported.
name: router-quantile
claim: >-
  Without tuning, `quantile` balances about as well as `sign` and `prop` with the best of ten rates. On Granite's
  recorded batches, it ends at a MaxVio of 0.23 with a server and 0.25 on a ring, and the tuned rules at 0.23 to 0.24.
  Under drift, it has 0.10 on both, with no clear difference from them, whose best rates are then 4 to 32 times as
  large. It sends 21 times the bytes of `sign` with a server, and 11 times on a ring. (One minute.)
topology: {kind: server, n: 8}
problem: {kind: router_scores}
report:
  problem:
    Granite: {kind: router_scores, file: granite-logits.npz, file_holds: logits, score_func: softmax, moe_top_k: 8}
    drift: {kind: router_scores, workload: drift, period: 400, fresh: true, tokens: 4096, moe_num_experts: 16, shard: favourite}
algorithm: {kind: router_replay, oracle: none}
schedule: {horizon: 100}
record: {every: 5, metrics: [maxvio]}
seeds: 5
select: {metric: maxvio, seeds: 3, unequal: quantile has no step size}
variants:
  quantile: {algorithm.bias_rule: quantile}
  sign: &tuned {sweep.algorithm.bias_update_rate: {log: [5e-4, 0.256, 10]}}
  prop: {<<: *tuned, algorithm.bias_rule: prop}
  quantile, ring: {<<: &ring {topology: {kind: ring, n: 8}, algorithm.bias_sync: gossip}, algorithm.bias_rule: quantile}
  sign, ring: {<<: [*ring, *tuned]}
  prop, ring: {<<: [*ring, *tuned], algorithm.bias_rule: prop}
short: {schedule.horizon: 1, seeds: 1, select.seeds: 1}
