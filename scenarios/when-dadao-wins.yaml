# yaml-language-server: $schema=../fedsim/schema.json
name: when-dadao-wins
claim: >-
  DADAO and three synchronous methods are tuned for each spread of the stragglers, on a grid of 64 nodes with fast links.
  The answer says between which spreads the fastest method changes. To save time, each method has one tuning on one seed,
  and runs end at the target. The notes say how to check a close result. Replace the cluster by yours.
topology: {kind: grid, rows: 8, columns: 8}
rates: {kind: uniform}
problem: {kind: least_squares, data: {kind: dadao_regression}}
cluster:
  compute: {gradient_seconds: 0.1}
  links: {upload: 1000, latency: 0.00005}
baselines: [dadao, opapc, nids, led]
report: {cluster.compute.straggler.lognormal: [0.1, 0.5, 1.0, 1.5]}
select: {to: distance=1e-4, cost: cluster_seconds, budget: 400}
seeds: 5
short:
  topology: {kind: grid, rows: 2, columns: 3}
  report.cluster.compute.straggler.lognormal: [0.1, 1.0]
  select: {to: distance=1e+3, cost: cluster_seconds, budget: 3, trials: 1}
  seeds: 1
