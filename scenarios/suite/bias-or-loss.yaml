# yaml-language-server: $schema=../../fedsim/schema.json
name: suite-bias-or-loss
claim: >-
  A small transformer with 16 experts learns from different text on 4 hosts. Either a bias or an auxiliary loss balances
  the experts, each with five strengths.
topology: {kind: server, n: 4}
problem:
  {kind: byte_language, moe_num_experts: 16, moe_top_k: 2, moe_layers: 1, sequence: 32, validation: 512, shard: contiguous}
algorithm: {kind: moe_training, learning_rate: 0.01, learning_rate_end: 0.001}
select: {metric: val_loss}
schedule: {horizon: 150}
record: {every: 150, metrics: [val_loss, maxvio_global]}
seeds: 5
data_seed: each
variants:  # Both grids start at the value of the paper.
  bias, 0.001: {algorithm.bias_update_rate: 0.001}
  bias, 0.004: {algorithm.bias_update_rate: 0.004}
  bias, 0.016: {algorithm.bias_update_rate: 0.016}
  bias, 0.064: {algorithm.bias_update_rate: 0.064}
  bias, 0.256: {algorithm.bias_update_rate: 0.256}
  auxiliary loss, 0.001: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.001}
  auxiliary loss, 0.004: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.004}
  auxiliary loss, 0.016: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.016}
  auxiliary loss, 0.064: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.064}
  auxiliary loss, 0.256: {algorithm.bias_rule: none, algorithm.aux_loss_coeff: 0.256}
short: {seeds: 1, schedule.horizon: 2, algorithm.warmup: 0, problem.validation: 8}
