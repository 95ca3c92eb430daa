# yaml-language-server: $schema=../fedsim/schema.json
name: diff2-on-graphs
claim: >-
  With (3, 1e-5) and local trust, the mean model of DIFF2 is about as good on a graph as with a server. After 1,000
  rounds, its squared gradient is 1.1e-4 on a ring and on a social network, and 6e-5 with a server, which is no clear
  difference on three seeds. But the ring sends twice the bytes of the server, and its nodes stay at a squared distance
  of 3e-3 from their mean: `fedsim plot FOLDER --metric consensus`. All three have the same fixed values, with a shorter
  period than a note recommends. `suite/records` has tuned rivals. (Two minutes.)
question: {metric: stationarity}
seeds: 3
topology: {kind: ring, n: 15}
problem: {kind: shared_curvature, records: 30000, dim: 10}
algorithm: {kind: diff2_gossip, eta: 1.0, restart_period: 50, clip_grad: 1.5, clip_diff: 1.0}
privacy: {epsilon: 3, delta: 1.0e-5, trust: local}
schedule: {horizon: 1000}
record: {every: 7, metrics: [stationarity, consensus, loss]}
variants:  # The step (0.5 or 1) and the period (20 or 50) were selected on the seed 100.
  DIFF2, server:
    topology: {kind: server, n: 15}
    algorithm: {kind: diff2_gd, eta: 1.0, restart_period: 50, clip_grad: 1.5, clip_diff: 1.0}
  DIFF2, ring: {}
  DIFF2, Florentine families: {topology: {file: florentine-families.yaml}}
short: {schedule.horizon: 10, seeds: 1}
