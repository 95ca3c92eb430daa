# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/query-time algorithm.kind=mine.py:Mine`
name: suite-query-time
claim: >-
  A quadratic of 30 variables on 5 clients of a server, which only see noisy values of their functions.
topology: {kind: server, n: 5}
problem: {kind: synthetic_quadratic, dim: 30, heterogeneity: 5, noise: 0.001}
start: {kind: problem}
cluster:
  links: {upload: 10, latency: 2.0}
report: {cluster.compute.gradient_seconds: [0.003, 0.03, 0.3]}
select: {to: suboptimality=0.05, cost: cluster_seconds, budget: 600, seeds: [100, 101, 102]}
record: {metrics: [suboptimality]}
seeds: 5
variants:
  fzoos with 1000 features: {algorithm: {kind: fzoos, features: 1000, noise_level: 0.001}}
  fd_sgd along coordinates: {algorithm: {kind: fd_sgd, estimator: {kind: coordinate}}}
short:
  report.cluster.compute.gradient_seconds: [0.003]
  baselines: [fedzo]
  select.budget: 10
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.compute.gradient_seconds: 0.003}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0158, algorithm.local_steps: 11, algorithm.active: 2, algorithm.server_active: 7, algorithm.radius: 0.00751}
        fd_sgd along coordinates: {algorithm.step: 0.373, algorithm.estimator.directions: 30, algorithm.estimator.smoothing: 0.0232}
        fedzo: {algorithm.optimiser.step: 0.0267, algorithm.local_steps: 4, algorithm.estimator.directions: 13, algorithm.estimator.smoothing: 0.0135}
        scaffold_zo: {algorithm.optimiser.step: 0.0188, algorithm.local_steps: 13, algorithm.estimator.directions: 49, algorithm.estimator.smoothing: 0.0284, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.269, algorithm.estimator.directions: 41, algorithm.estimator.smoothing: 0.004}
      unsettled: []
    - report: {cluster.compute.gradient_seconds: 0.03}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0158, algorithm.local_steps: 11, algorithm.active: 2, algorithm.server_active: 7, algorithm.radius: 0.00751}
        fd_sgd along coordinates: {algorithm.step: 0.395, algorithm.estimator.directions: 26, algorithm.estimator.smoothing: 0.0192}
        fedzo: {algorithm.optimiser.step: 0.0254, algorithm.local_steps: 4, algorithm.estimator.directions: 11, algorithm.estimator.smoothing: 0.00791}
        scaffold_zo: {algorithm.optimiser.step: 0.0417, algorithm.local_steps: 3, algorithm.estimator.directions: 22, algorithm.estimator.smoothing: 0.00978, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.233, algorithm.estimator.directions: 37, algorithm.estimator.smoothing: 0.00312}
      unsettled: []
    - report: {cluster.compute.gradient_seconds: 0.3}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0236, algorithm.local_steps: 5, algorithm.active: 2, algorithm.server_active: 3, algorithm.radius: 0.00744}
        fd_sgd along coordinates: {algorithm.step: 0.386, algorithm.estimator.directions: 30, algorithm.estimator.smoothing: 0.0193}
        fedzo: {algorithm.optimiser.step: 0.0408, algorithm.local_steps: 2, algorithm.estimator.directions: 7, algorithm.estimator.smoothing: 0.00589}
        scaffold_zo: {algorithm.optimiser.step: 0.0535, algorithm.local_steps: 2, algorithm.estimator.directions: 13, algorithm.estimator.smoothing: 0.0071, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.168, algorithm.estimator.directions: 19, algorithm.estimator.smoothing: 0.00579}
      unsettled: [fd_sgd along coordinates]
  task: x1c3ab710d3
