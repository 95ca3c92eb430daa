# yaml-language-server: $schema=../../fedsim/schema.json
name: diff2-shared-curvature
claim: >-
  At an equal, constant step, gradient differences help if many records have the same curvature. With the same (epsilon,
  1e-5), the squared gradient of DIFF2-GD ends several times smaller than that of DP-GD, at epsilon 1, 3 and 10. (1,000
  rounds; four minutes.) The methods have fixed values, so the period is 50 for every epsilon, although notes recommend
  others. `suite/records` tunes their forms for graphs, and finds no gain over a decaying step.
seed: 0
topology: {kind: server, n: 10}
problem: {kind: shared_curvature}
algorithm: {kind: diff2_gd, eta: 1.0, restart_period: 50, clip_grad: 1.5, clip_diff: 1.0}
privacy: {epsilon: 3, delta: 1.0e-5}
schedule: {horizon: 1000}
record: {every: 20, metrics: [stationarity, loss]}
seeds: 3
variants:
  DIFF2-GD, epsilon 1: {privacy.epsilon: 1}
  DIFF2-GD, epsilon 3: {}
  DIFF2-GD, epsilon 10: {privacy.epsilon: 10}
  DP-GD, epsilon 1: {algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}, privacy.epsilon: 1}
  DP-GD, epsilon 3: {algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}}
  DP-GD, epsilon 10: {algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}, privacy.epsilon: 10}
short: {schedule.horizon: 60, seeds: 1}
