# yaml-language-server: $schema=../fedsim/schema.json
name: ring-sizes
claim: >-
  Four methods on rings of 8, 16 and 32 nodes, each tuned for every size. EXTRA and NIDS need fewer communications than
  gradient tracking to a squared distance of 1e-8, and the difference grows with the ring. Observations in every 20th
  round suffice for this, although they cannot tell EXTRA from NIDS. DGD does not reach this precision.
seed: 0
seeds: 3
data_seed: each
topology: {kind: ring, n: 8}
problem:
  kind: logistic
  l2: 0.02
  data: {kind: breast_cancer, normalise: both}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 5}
algorithm: {kind: extra}
schedule: {horizon: 2400}
stop: {distance: 1.0e-10}
record: {every: 20, metrics: [distance]}
report: {topology.n: [8, 16, 32]}
sweep: {algorithm.eta: {log: [0.025, 25.6, 11]}}
select: {to: distance=1e-8, cost: communications, seeds: [100, 101]}
variants:
  DGD: {algorithm.kind: dgd}
  EXTRA: {algorithm.kind: extra}
  NIDS: {algorithm.kind: nids}
  gradient tracking: {algorithm.kind: gradient_tracking}
short:
  schedule.horizon: 60
  record.every: 5
  seeds: 1
  report.topology.n: [4, 6, 8]
  sweep.algorithm.eta: [1.6]
  select: {to: distance=1, cost: communications, seeds: [100]}
