# yaml-language-server: $schema=../fedsim/schema.json
name: router-drift
claim: >-
  If the popular experts change over time, rules that follow past loads stay above the sampling floor of MaxVio
  (0.075), and faster steps follow better: at the end, prop 0.05 has 0.13, sign 1e-2 0.16, sign 1e-3 1.4, and no rule
  1.7. The step 0.05 is above `prop_limit` on purpose. With loads that are eight steps old, it fails (4.3), and sign
  1e-2 has 1.1. The methods have fixed values, and are not tuned.
seed: 0
seeds: 3
topology: {kind: server, n: 8}
problem: {kind: router_scores, workload: drift, period: 400, fresh: true, tokens: 4096, moe_num_experts: 16, moe_top_k: 2}
algorithm: {kind: router_replay}
schedule: {horizon: 400}
record: {every: 2, metrics: [maxvio, gap, host_maxvio, min_load, bias_range, maxvio_floor, "load.*", "bias.*"]}
variants:  # all variants together take five minutes, mainly to compute the exact optimum of every batch
  none: {algorithm.bias_rule: none}
  sign 1e-3: {algorithm.bias_rule: sign}
  sign 1e-2: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 1e-2}
  prop 0.05: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.05}
  prop 0.05, loads 8 steps old: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.05, algorithm.bias_delay: 8}
  sign 1e-2, loads 8 steps old: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 1e-2, algorithm.bias_delay: 8}
short: {seeds: 1, schedule.horizon: 10}
