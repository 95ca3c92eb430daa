# yaml-language-server: $schema=../fedsim/schema.json
name: diff2-local-steps
claim: >-
  With private local steps of one worker (DIFF2-BVR-L-SGD, K = 4), the squared gradient after 300 rounds is about 20
  times smaller than with DP-GD or DIFF2-GD, which take one step per round. All have the guarantee (3, 1e-5) under
  zero-out. Under a minute. The methods have fixed values, and are not tuned, so their period is not the recommended
  one.
seed: 0
topology: {kind: server, n: 10}
problem: {kind: shared_curvature}
algorithm: {kind: diff2_gd, eta: 1.0, restart_period: 20, clip_grad: 1.5, clip_diff: 1.0}
privacy: {epsilon: 3, delta: 1.0e-5, relation: zero_out}
schedule: {horizon: 300}
record: {every: 30, metrics: [stationarity, loss]}
seeds: 3
variants:
  DP-GD: {algorithm: {kind: dp_gd, eta: 1.0, clip_grad: 1.5}}
  DIFF2-GD: {}
  DIFF2-BVR-L-SGD, K = 4:
    algorithm:
      {kind: diff2_bvr_l_sgd, eta: 1.0, restart_period: 20, clip_grad: 1.5, clip_diff: 1.0, clip_local: 1.0,
       local_steps: 4, batch_rate: 0.1, refresh_share: 0.75, local_share: 0.2}
short: {schedule.horizon: 20, record.every: 10, seeds: 1}
