# yaml-language-server: $schema=../../fedsim/schema.json
name: moe-local-counts
claim: >-
  Hosts that follow their own loads instead of the sum over all hosts reach the same MaxVio, so this metric does not
  show the mistake. Their score ends 2 % below the optimum, because their biases drift apart: `fedsim plot FOLDER
  --metric bias_spread`.
question: {metric: score_ratio, best: highest}
seed: 0
topology: {kind: server, n: 4}
problem: {kind: router_scores, tokens: 512, moe_num_experts: 8, moe_top_k: 2, shard: favourite}
algorithm: {kind: router_replay, bias_rule: sign}
schedule: {horizon: 500}
record: {every: 5, metrics: [maxvio, score_ratio, bias_spread, host_maxvio]}
variants:  # some seconds in all
  loads of all hosts: {algorithm.bias_sync: global}
  each host its own: {algorithm.bias_sync: local}
short: {schedule.horizon: 20}
