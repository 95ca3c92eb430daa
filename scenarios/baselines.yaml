# yaml-language-server: $schema=../fedsim/schema.json
name: baselines
claim: >-
  Common baselines for logistic regression on a ring of twelve nodes with heterogeneous data. Every step size is tuned
  on other splits of the data, for the fewest gradients to a squared distance of 1e-10. Exact diffusion, NIDS and LEAD
  need 1,800 gradients, EXTRA and DLM 3,200, and gradient tracking 4,200. LEAD sends a tenth of the bytes, LT-ADMM a
  third fewer messages, and LED a quarter fewer. DGD and K-GT do not reach this precision. Two minutes with `fedsim
  sweep`, which also makes the figure and the table for a paper.
seed: 0
seeds: 3
data_seed: each
topology: {kind: ring, n: 12}
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 5}
cluster: {file: rack, compute: {gradient_seconds: 0.01}}
algorithm: {kind: extra}
schedule: {horizon: 600}
stop: {distance: 1.0e-16, gradients: 7200}
record: {every: 10, metrics: [distance, consensus]}
sweep: {algorithm.eta: {log: [0.02, 2.56, 8]}}
select: {to: distance=1e-10, cost: gradients, seeds: [100, 101, 102]}
variants:
  DGD: {algorithm.kind: dgd}
  ATC-DGD: {algorithm.kind: atc}
  EXTRA: {algorithm.kind: extra}
  exact diffusion: {algorithm.kind: exact_diffusion}
  NIDS: {algorithm.kind: nids}
  DIGing: {algorithm.kind: diging}
  gradient tracking: {algorithm.kind: gradient_tracking}
  DLM: {algorithm.kind: dlm}
  ProxSkip: {algorithm.kind: proxskip, algorithm.probability: 0.5}
  LED, 5 local steps: {algorithm.kind: led}
  K-GT, 5 local steps: {algorithm.kind: k_gt}
  LT-ADMM, 3 local steps: {algorithm.kind: lt_admm}
  LEAD, QSGD: {algorithm.kind: lead}
short: {schedule.horizon: 10, record.every: 5, seeds: 1, select.to: distance=1, select.seeds: [100]}
