# yaml-language-server: $schema=../../fedsim/schema.json
name: dadao-condition
claim: >-
  DADAO's gradients grow about like the square root of the condition number L/mu, and those of NIDS, which is not
  accelerated, almost linearly. With the values of its theory, DADAO only overtakes a tuned NIDS above L/mu = 1,000.
  Runs end at the target, and NIDS already wins at L/mu = 10 with the smallest step of the common grid.
  (Nabli & Oyallon, JMLR 26(207); two and a half minutes.)
seeds: 3
data_seed: 0
topology: {kind: ring, n: 8}
problem:
  kind: quadratic
  centres: [[3, -1], [0, 2], [1, 4], [-2, 1], [2, 0], [4, -2], [-1, 3], [1, 1]]
algorithm: {kind: dadao, init: theorem4, nu: theorem4}
report:
  problem.curvatures:
    condition 10: [[1, 0.1], [1, 0.1], [1, 0.1], [1, 0.1], [1, 0.1], [1, 0.1], [1, 0.1], [1, 0.1]]
    condition 100: [[1, 0.01], [1, 0.01], [1, 0.01], [1, 0.01], [1, 0.01], [1, 0.01], [1, 0.01], [1, 0.01]]
    condition 1000: [[1, 0.001], [1, 0.001], [1, 0.001], [1, 0.001], [1, 0.001], [1, 0.001], [1, 0.001], [1, 0.001]]
    condition 10000: [[1, 0.0001], [1, 0.0001], [1, 0.0001], [1, 0.0001], [1, 0.0001], [1, 0.0001], [1, 0.0001], [1, 0.0001]]
select: {to: distance=1e-10, cost: gradients, unequal: DADAO has the values of its theory}
schedule: {horizon: 62500}
stop: {distance: 1.0e-10}
record: {every: 5, metrics: [distance]}
variants:
  DADAO: {}
  NIDS: {algorithm: {kind: nids}, sweep: {algorithm.eta: [1.5, 1.8, 1.95, 1.995, 2.1]}}
short: {schedule.horizon: 2, seeds: 1}
