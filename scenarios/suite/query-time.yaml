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
select: {to: suboptimality=0.05, cost: cluster_seconds, budget: 600, seeds: [100]}
record: {metrics: [suboptimality]}
seeds: 5
variants:
  fzoos with 1000 features: {algorithm: {kind: fzoos, features: 1000}}
short:
  report.cluster.compute.gradient_seconds: [0.003]
  baselines: [fedzo]
  select.budget: 10
  select.trials: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.compute.gradient_seconds: 0.003}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0238}
        fedzo: {algorithm.optimiser.step: 0.01}
        scaffold_zo: {algorithm.optimiser.step: 0.0172, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.176}
      unsettled: []
    - report: {cluster.compute.gradient_seconds: 0.03}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0238}
        fedzo: {algorithm.optimiser.step: 0.01}
        scaffold_zo: {algorithm.optimiser.step: 0.0172, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.176}
      unsettled: []
    - report: {cluster.compute.gradient_seconds: 0.3}
      values:
        fzoos with 1000 features: {algorithm.optimiser.step: 0.0238}
        fedzo: {algorithm.optimiser.step: 0.0238}
        scaffold_zo: {algorithm.optimiser.step: 0.0172, algorithm.option: 2}
        fd_sgd: {algorithm.step: 0.176}
      unsettled: []
  task: x75506f96ed
