# yaml-language-server: $schema=../../fedsim/schema.json
name: router-band
claim: >-
  On one batch of 48 tokens, loss-free balancing (ALF-LB) with a small step lowers the Lagrangian to its optimum. The
  load of each of the four experts enters the band of 12 +- 3 tokens, and stays in it, as `fedsim plot FOLDER --metric
  load` shows. (Han & Zhong, 2025; a few seconds.)
topology: {kind: server, n: 1}
problem: {kind: router_scores, workload: skew, tokens: 48, moe_num_experts: 4, moe_top_k: 1}
algorithm: {kind: router_replay, bias_rule: sign, bias_update_rate: 8.0e-5}
schedule: {horizon: 3000}
record: {every: 1, metrics: [gap, lagrangian, benefit, penalty, maxvio, "load.*"]}
short: {schedule.horizon: 10}
