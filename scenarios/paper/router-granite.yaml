# yaml-language-server: $schema=../../fedsim/schema.json
# The logits are those of the layers 3, 11 and 19 of ibm-granite/granite-3.1-1b-a400m-instruct, by IBM's Granite team
# (Apache 2.0). `python -m benchmarks.granite record` has written them. In each of five batches, the hosts have 128 tokens
# each: an English manual, licences, French, Japanese, numbers, C, Python and LaTeX.
name: router-granite
claim: >-
  In a replay of the routers of a pretrained Granite, with another kind of text on each host, balancing lowers MaxVio
  from 1.4 to 0.26 or less. A global sum and gossip on a ring both lose 9 % of the selected scores, as does the optimum
  with equal loads, whose `score_ratio` is 1. Hosts that follow their own loads send nothing, and lose 14 %. Gossip
  sends twice the bytes of the sum: `fedsim compare FOLDER --columns bytes`. The rule is the paper's `sign` on purpose,
  although a note prefers `prop` for softmax scores. (Half a minute.)
topology: {kind: server, n: 8}
problem: {kind: router_scores, file: granite-logits.npz, file_holds: logits, score_func: softmax, moe_top_k: 8}
algorithm: {kind: router_replay, bias_rule: sign, bias_update_rate: 1e-3}
schedule: {horizon: 400}
record: {metrics: [maxvio, score_ratio, bias_spread]}
variants:
  no balancing: {algorithm: {kind: router_replay, bias_rule: none, bias_sync: local}}
  global sum: {}
  gossip, ring: {topology: {kind: ring, n: 8}, algorithm.bias_sync: gossip}
  own loads: {algorithm.bias_sync: local}
short: {schedule.horizon: 1}
