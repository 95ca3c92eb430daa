# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/epsilon algorithm.kind=mine.py:Mine`
name: suite-epsilon
claim: >-
  Logistic regression on a torus of 32 nodes with 200 records each. Every message is private.
topology: {kind: torus, rows: 4, columns: 8}
problem:
  kind: logistic
  l2: 0.001
  data: {kind: synthetic_classification, samples: 200, dim: 10, heterogeneity: 0.5, normalise: rows}
privacy: {delta: 1.0e-5, trust: local}
report: {privacy.epsilon: [1, 3, 10]}
select: {metric: suboptimality, seeds: [100]}
schedule: {horizon: 100}
record: {every: 23, metrics: [suboptimality]}
seeds: 5
variants:
  diff2_gd with a server: {algorithm.kind: diff2_gd, topology: {kind: server, n: 32}}
  dp_gd with a server: {algorithm.kind: dp_gd, topology: {kind: server, n: 32}}
  dp_srm with a server: {algorithm.kind: dp_srm, topology: {kind: server, n: 32}}
short:
  report.privacy.epsilon: [3]
  baselines: [diff2_gossip]
  schedule.horizon: 2
  select.trials: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {privacy.epsilon: 1}
      values:
        diff2_gd with a server: {algorithm.eta: 3.34, algorithm.clip_grad: 0.209, algorithm.clip_diff: 0.0207}
        dp_gd with a server: {algorithm.eta: 18.2, algorithm.clip_grad: 0.0398}
        dp_srm with a server: {algorithm.eta: 1.88, algorithm.clip_grad: 0.394, algorithm.clip_diff: 0.0528, algorithm.momentum: 0.0885}
        diff2_gossip: {algorithm.eta: 1.73, algorithm.clip_grad: 0.624, algorithm.clip_diff: 0.0404, algorithm.restart_period: 15}
        dp_gossip: {algorithm.eta: 2.38, algorithm.clip_grad: 0.273}
      unsettled: [dp_srm with a server, diff2_gossip]
    - report: {privacy.epsilon: 3}
      values:
        diff2_gd with a server: {algorithm.eta: 2.48, algorithm.clip_grad: 0.551, algorithm.clip_diff: 0.0705}
        dp_gd with a server: {algorithm.eta: 3.01, algorithm.clip_grad: 0.354}
        dp_srm with a server: {algorithm.eta: 3.01, algorithm.clip_grad: 1.0, algorithm.clip_diff: 0.0381, algorithm.momentum: 0.283}
        diff2_gossip: {algorithm.eta: 2.52, algorithm.clip_grad: 0.265, algorithm.clip_diff: 0.0287, algorithm.restart_period: 12}
        dp_gossip: {algorithm.eta: 2.88, algorithm.clip_grad: 0.447}
      unsettled: [diff2_gossip]
    - report: {privacy.epsilon: 10}
      values:
        diff2_gd with a server: {algorithm.eta: 7.79, algorithm.clip_grad: 1.02, algorithm.clip_diff: 0.113}
        dp_gd with a server: {algorithm.eta: 4.81, algorithm.clip_grad: 0.739}
        dp_srm with a server: {algorithm.eta: 4.64, algorithm.clip_grad: 1.0, algorithm.clip_diff: 0.0381, algorithm.momentum: 0.1}
        diff2_gossip: {algorithm.eta: 4.77, algorithm.clip_grad: 0.749, algorithm.clip_diff: 0.0729, algorithm.restart_period: 7}
        dp_gossip: {algorithm.eta: 4.46, algorithm.clip_grad: 0.669}
      unsettled: [dp_gd with a server]
  task: x81a2422c23
