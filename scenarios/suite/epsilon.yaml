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
select: {metric: suboptimality, seeds: [100, 101, 102]}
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
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {privacy.epsilon: 1}
      values:
        diff2_gd with a server: {algorithm.eta: 4.77, algorithm.clip_grad: 0.251, algorithm.clip_diff: 0.0405, algorithm.restart_period: 4, algorithm.eta.decay: cosine}
        dp_gd with a server: {algorithm.eta: 15.2, algorithm.clip_grad: 0.0471, algorithm.eta.decay: none}
        dp_srm with a server: {algorithm.eta: 5.01, algorithm.clip_grad: 0.267, algorithm.clip_diff: 0.0406, algorithm.momentum: 0.3, algorithm.eta.decay: cosine}
        diff2_gossip: {algorithm.eta: 5.27, algorithm.clip_grad: 0.274, algorithm.clip_diff: 0.0526, algorithm.restart_period: 2, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 4.36, algorithm.clip_grad: 0.114, algorithm.eta.decay: none}
      unsettled: []
    - report: {privacy.epsilon: 3}
      values:
        diff2_gd with a server: {algorithm.eta: 2.69, algorithm.clip_grad: 0.264, algorithm.clip_diff: 0.116, algorithm.restart_period: 1, algorithm.eta.decay: none}
        dp_gd with a server: {algorithm.eta: 5.22, algorithm.clip_grad: 0.266, algorithm.eta.decay: cosine}
        dp_srm with a server: {algorithm.eta: 12.8, algorithm.clip_grad: 0.0785, algorithm.clip_diff: 0.0929, algorithm.momentum: 1.0, algorithm.eta.decay: cosine}
        diff2_gossip: {algorithm.eta: 4.84, algorithm.clip_grad: 0.311, algorithm.clip_diff: 0.0351, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 6.3, algorithm.clip_grad: 0.0782, algorithm.eta.decay: none}
      unsettled: [diff2_gd with a server, dp_srm with a server, diff2_gossip]
    - report: {privacy.epsilon: 10}
      values:
        diff2_gd with a server: {algorithm.eta: 5.53, algorithm.clip_grad: 0.461, algorithm.clip_diff: 0.0876, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gd with a server: {algorithm.eta: 5.53, algorithm.clip_grad: 0.461, algorithm.eta.decay: cosine}
        dp_srm with a server: {algorithm.eta: 6.63, algorithm.clip_grad: 0.75, algorithm.clip_diff: 0.0373, algorithm.momentum: 0.0934, algorithm.eta.decay: cosine}
        diff2_gossip: {algorithm.eta: 5.53, algorithm.clip_grad: 0.461, algorithm.clip_diff: 0.156, algorithm.restart_period: 1, algorithm.eta.decay: cosine}
        dp_gossip: {algorithm.eta: 7.54, algorithm.clip_grad: 0.591, algorithm.eta.decay: cosine}
      unsettled: [diff2_gossip]
  task: x81a2422c23
