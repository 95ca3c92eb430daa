# yaml-language-server: $schema=../../fedsim/schema.json
name: router-regret
claim: >-
  On new i.i.d. batches, the regret against the best fixed bias grows as theory predicts: like ln N for step sizes c/n
  with c lambda_2 > 1/2, like sqrt N for c/sqrt n, linearly for constant steps, and polynomially if c/n is too small.
  The table has the regret after 3,000 batches, most of which comes from the first 300, except with 0.15/n. The
  figure plots/regret.png shows its growth.
question: {metric: regret}
seed: 0
topology: {kind: server, n: 1}
problem: {kind: router_scores, fresh: true, tokens: 256, moe_num_experts: 8, moe_top_k: 2}
algorithm: {kind: router_replay, bias_rule: prop, regret: true, error_unit: fraction}
schedule: {horizon: 3000}
record: {every: 50, metrics: [regret, maxvio, maxvio_floor, bias_range]}
seeds: 3
variants:  # two minutes in all
  2/n: {algorithm.bias_update_rate: 2.0, algorithm.bias_schedule: inv_n}
  0.15/n: {algorithm.bias_update_rate: 0.15, algorithm.bias_schedule: inv_n}
  0.3/sqrt n: {algorithm.bias_update_rate: 0.3, algorithm.bias_schedule: inv_sqrt}
  0.03: {algorithm.bias_update_rate: 0.03}
  sign 1e-3: {algorithm.bias_rule: sign}
  sign 0.03/sqrt n: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 0.03, algorithm.bias_schedule: inv_sqrt}
short: {schedule.horizon: 20, record.every: 10, seeds: 1}
