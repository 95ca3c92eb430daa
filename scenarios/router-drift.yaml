# yaml-language-server: $schema=../fedsim/schema.json
name: router-drift
claim: >-
  If the popular experts change over time, rules that follow past loads stay above the sampling floor of MaxVio
  (0.075), and faster steps follow better: over the second half, prop 0.05 has 0.12, sign 1e-2 0.15, sign 1e-3 1.6,
  and no rule 1.7. With loads that are eight steps old, sign 1e-2 has 0.93 to 1.0, and prop 0.05 fails (4.2 to 4.5).
  The other values differ by less than 1 % between three seeds. The methods have fixed values, and are not tuned.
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
