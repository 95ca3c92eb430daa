# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-digits
claim: >-
  With 1,437 records and 760 parameters, theory says that gradient differences cannot help: `fedsim check` shows a
  stable period of a few rounds even for short steps. The experiment confirms it: at epsilon 1, 3 and 10, DP-GD
  classifies digits at least as well as DIFF2-GD. (The paper's network on 8 x 8 digits, 100 rounds; two minutes.) The
  digits are public, so their scaling is not private. The methods have fixed values, and are not tuned, so the period is
  not always the recommended one.
question: {metric: test_accuracy}
seed: 10
data_seed: 0
topology: {kind: server, n: 10}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  hidden: [10]
  activation: softplus
  initial: uniform
  data: {kind: digits, normalise: columns, held_out: 0.2}
  partition: {kind: round_robin}
start: {kind: problem}
algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.0}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 100}
record: {every: 5, metrics: [loss, accuracy, test_loss, test_accuracy]}
seeds: 5
variants:
  DP-GD, epsilon 1: {privacy.epsilon: 1, algorithm.eta: 0.5}
  DP-GD, epsilon 3: {}
  DP-GD, epsilon 10: {privacy.epsilon: 10, algorithm.clip_grad: 3.0}
  DIFF2-GD, epsilon 1:
    {algorithm: {kind: diff2_gd, eta: 0.5, restart_period: 2, clip_grad: 1.0, clip_diff: 0.3}, privacy.epsilon: 1}
  DIFF2-GD, epsilon 3:
    {algorithm: {kind: diff2_gd, eta: 1.0, restart_period: 2, clip_grad: 1.0, clip_diff: 0.3}}
  DIFF2-GD, epsilon 10:
    {algorithm: {kind: diff2_gd, eta: 1.0, restart_period: 2, clip_grad: 3.0, clip_diff: 1.0}, privacy.epsilon: 10}
short: {schedule.horizon: 6, seeds: 1}
