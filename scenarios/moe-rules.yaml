# yaml-language-server: $schema=../fedsim/schema.json
name: moe-rules
claim: >-
  Expert-parallel training of a small byte-level transformer with an equal number of steps. Biases that follow the
  loads balance the experts at least as well as an auxiliary loss of 0.01. MaxVio on held-out text (`maxvio_global`) is
  about 0.3 (sign), 0.2 (prop), 0.6 (auxiliary loss), and 4 without a rule. The loss is about 2.3 nats per byte for all
  four, and differs more between seeds. Other processors give other figures, because training amplifies rounding
  errors. The methods have fixed values, whereas `suite/bias-or-loss` tries several.
seed: 0
seeds: 3
data_seed: each
topology: {kind: server, n: 4}
problem: {kind: byte_language, moe_num_experts: 16, moe_top_k: 2, moe_layers: 2}
algorithm: {kind: moe_training}
schedule: {horizon: 300}
record: {every: 10}
variants:  # all variants together take four minutes
  none: {algorithm.bias_rule: none}
  auxiliary loss 0.01: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.01, algorithm.aux_loss_scope: global_batch}
  sign 3e-3: {algorithm.bias_rule: sign, algorithm.bias_update_rate: 3e-3}
  prop 0.05: {algorithm.bias_rule: prop, algorithm.bias_update_rate: 0.05}
short: {seeds: 1, schedule.horizon: 4, record.every: 2}
