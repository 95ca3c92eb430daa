# yaml-language-server: $schema=../../fedsim/schema.json
name: moe-stale-loads
claim: >-
  If the loads are eight steps old, a slow sign rule hardly suffers: its MaxVio ends at 0.06 instead of 0.006. A fast
  proportional rule is then above its stable rate on purpose, as a note says. It oscillates, with a MaxVio of up to 2.9,
  and in three of four steps, one to three of the eight experts have no token. `fedsim plot FOLDER --metric maxvio
  --metric dead` shows this.
seed: 0
topology: {kind: server, n: 4}
problem: {kind: router_scores, tokens: 4096, moe_num_experts: 8, moe_top_k: 2}
algorithm: {kind: router_replay}
schedule: {horizon: 400}
record: {every: 1}
variants:  # some seconds in all
  sign 1e-3: {algorithm.bias_rule: sign}
  sign 1e-3, loads 8 steps old: {algorithm.bias_rule: sign, algorithm.bias_delay: 8}
  prop 0.05: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.05}
  prop 0.05, loads 8 steps old: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.05, algorithm.bias_delay: 8}
short: {schedule.horizon: 12}
