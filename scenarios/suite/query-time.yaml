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
        fd_sgd along coordinates: {algorithm.step: 0.338, algorithm.estimator.directions: 26, algorithm.estimator.smoothing: 0.0191}
        fedzo: {algorithm.optimiser.step: 0.00648, algorithm.local_steps: 32, algorithm.estimator.directions: 2, algorithm.estimator.smoothing: 0.00726}
        scaffold_zo: {algorithm.optimiser.step: 0.0115, algorithm.local_steps: 32, algorithm.estimator.directions: 5, algorithm.estimator.smoothing: 0.0385, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.264, algorithm.estimator.directions: 43, algorithm.estimator.smoothing: 0.00311}
      unsettled: [fzoos with 1000 features]
    - report: {cluster.compute.gradient_seconds: 0.03}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0158, algorithm.local_steps: 11, algorithm.active: 2, algorithm.server_active: 7, algorithm.radius: 0.00751}
        fd_sgd along coordinates: {algorithm.step: 0.338, algorithm.estimator.directions: 26, algorithm.estimator.smoothing: 0.0191}
        fedzo: {algorithm.optimiser.step: 0.0221, algorithm.local_steps: 7, algorithm.estimator.directions: 6, algorithm.estimator.smoothing: 0.00337}
        scaffold_zo: {algorithm.optimiser.step: 0.0187, algorithm.local_steps: 11, algorithm.estimator.directions: 11, algorithm.estimator.smoothing: 0.00205, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.235, algorithm.estimator.directions: 36, algorithm.estimator.smoothing: 0.00928}
      unsettled: [fd_sgd along coordinates]
    - report: {cluster.compute.gradient_seconds: 0.3}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0222, algorithm.local_steps: 5, algorithm.active: 2, algorithm.server_active: 3, algorithm.radius: 0.0177}
        fd_sgd along coordinates: {algorithm.step: 0.338, algorithm.estimator.directions: 26, algorithm.estimator.smoothing: 0.0191}
        fedzo: {algorithm.optimiser.step: 0.0307, algorithm.local_steps: 3, algorithm.estimator.directions: 6, algorithm.estimator.smoothing: 0.00259}
        scaffold_zo: {algorithm.optimiser.step: 0.0318, algorithm.local_steps: 6, algorithm.estimator.directions: 6, algorithm.estimator.smoothing: 0.00343, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.166, algorithm.estimator.directions: 18, algorithm.estimator.smoothing: 0.00664}
      unsettled: [fd_sgd along coordinates]
  task: x1c3ab710d3
