# yaml-language-server: $schema=../fedsim/schema.json
name: router-replay
claim: >-
  On one batch of skewed router scores, every rule that balances it perfectly also finds the exact optimum (gap 0). A
  constant sign step ends in a limit cycle whose size grows with the step. The gap shows how far it is from the
  optimum, and MaxVio alone does not.
question: {metric: gap}
seed: 0
topology: {kind: server, n: 4}
problem: {kind: router_scores, workload: skew, tokens: 2048, moe_num_experts: 16, moe_top_k: 2}
algorithm: {kind: router_replay}
schedule: {horizon: 1000}
record: {every: 5}
variants:  # all variants together take a few seconds
  none: {algorithm.bias_rule: none}
  sign 1e-3: {algorithm.bias_rule: sign}
  sign 1e-2: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 1e-2}
  sign 0.1/n: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 0.1, algorithm.bias_schedule: inv_n}
  prop 0.1/sqrt n: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.1, algorithm.bias_schedule: inv_sqrt}
  quantiles: {algorithm.bias_rule: qb}
short: {schedule.horizon: 10}
