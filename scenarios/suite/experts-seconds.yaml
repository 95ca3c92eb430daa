# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/experts-seconds algorithm.kind=mine.py:Mine`
name: suite-experts-seconds
claim: >-
  The task `experts` on links with a latency of 10 ms, until the busiest expert has at most a tenth more than its share.
topology: {kind: ring, n: 4}
problem: {kind: router_scores, tokens: 2048, moe_num_experts: 16, moe_top_k: 2, shard: favourite}
cluster:
  compute: {gradient_seconds: 0.001}
  links: {upload: 1000, latency: 0.01}
report: {topology.n: [4, 16, 64]}
select: {to: maxvio=0.1, cost: cluster_seconds, budget: 4, seeds: [100, 101, 102]}
record: {metrics: [maxvio, score_ratio]}
seeds: 5
data_seed: each
sweep: {algorithm.bias_update_rate: {around: 0.001}}
variants:
  global loads: {algorithm: {kind: router_replay, bias_sync: global}, topology.kind: server}
  gossip on a ring: {algorithm: {kind: router_replay, bias_sync: gossip}}
  gossip on an exponential graph: {algorithm: {kind: router_replay, bias_sync: gossip}, topology.kind: exponential}
short:
  report.topology.n: [4]
  baselines: []
  select.budget: 0.1
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {topology.n: 4}
      values:
        global loads: {algorithm.bias_update_rate: 0.0104}
        gossip on a ring: {algorithm.bias_update_rate: 0.0126}
        gossip on an exponential graph: {algorithm.bias_update_rate: 0.0104}
      unsettled: []
    - report: {topology.n: 16}
      values:
        global loads: {algorithm.bias_update_rate: 0.0104}
        gossip on a ring: {algorithm.bias_update_rate: 0.016}
        gossip on an exponential graph: {algorithm.bias_update_rate: 0.0141}
      unsettled: []
    - report: {topology.n: 64}
      values:
        global loads: {algorithm.bias_update_rate: 0.0104}
        gossip on a ring: {algorithm.bias_update_rate: 0.032}
        gossip on an exponential graph: {algorithm.bias_update_rate: 0.0174}
      unsettled: []
  task: x7f3b8e6f5d
