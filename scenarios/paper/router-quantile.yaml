# yaml-language-server: $schema=../../fedsim/schema.json
# `router-granite` describes the logits. Its five batches repeat, and a batch is routed before it changes the biases.
# The rates are selected in round 100, on the first batch, and the table shows that round. Rounds 101 to 104 route the
# four held-out batches, which the selection does not score. The biases have seen all five.
name: router-quantile
claim: >-
  Without tuning, `quantile` comes close to `sign` and `prop` with the best of ten rates. On Granite's four held-out
  batches (the mean of rounds 101 to 104), its MaxVio is 0.23 with a server and 0.24 on a ring. Tuned `sign` has 0.26
  and 0.20, and tuned `prop` is better, with 0.17 and 0.18. Under drift, `quantile` has 0.11 on both, and they have 0.12
  to 0.15, with rates that are 4 to 32 times as large. It sends 21 times the bytes of `sign` with a server, and 11 times
  on a ring. (One minute.)
topology: {kind: server, n: 8}
problem: {kind: router_scores}
report:
  problem:
    Granite: {kind: router_scores, file: granite-logits.npz, file_holds: logits, score_func: softmax, moe_top_k: 8}
    drift: {kind: router_scores, workload: drift, period: 400, fresh: true, tokens: 4096, moe_num_experts: 16, shard: favourite}
algorithm: {kind: router_replay, oracle: none}
schedule: {horizon: 104}
record: {every: 1, metrics: [maxvio]}
seeds: 5
select: {metric: maxvio, at: {round: 100}, seeds: 3, unequal: quantile has no step size}
variants:
  quantile: {algorithm.bias_rule: quantile}
  sign: &tuned {sweep.algorithm.bias_update_rate: {log: [5e-4, 0.256, 10]}}
  prop: {<<: *tuned, algorithm.bias_rule: prop}
  quantile, ring: {<<: &ring {topology: {kind: ring, n: 8}, algorithm.bias_sync: gossip}, algorithm.bias_rule: quantile}
  sign, ring: {<<: [*ring, *tuned]}
  prop, ring: {<<: [*ring, *tuned], algorithm.bias_rule: prop}
short: {schedule.horizon: 1, seeds: 1, select.seeds: 1, select.at: end}
