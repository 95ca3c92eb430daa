# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/stragglers algorithm.kind=mine.py:Mine`
name: suite-stragglers
claim: >-
  Least squares on a torus of 64 nodes with fast links. The time of every gradient is log-normal, with a median of 0.1 s.
topology: {kind: torus, rows: 8, columns: 8}
rates: {kind: uniform}
problem: {kind: least_squares, data: {kind: dadao_regression}}
cluster:
  compute: {gradient_seconds: 0.1}
  links: {upload: 1000, latency: 0.00005}
report: {cluster.compute.straggler.lognormal: [0.1, 0.5, 1.0, 1.5]}
select: {to: relative_error=0.003, cost: cluster_seconds, budget: 120, seeds: [100, 101, 102]}
record: {metrics: [relative_error]}
seeds: 5
short:
  topology: {kind: torus, rows: 3, columns: 3}
  report.cluster.compute.straggler.lognormal: [0.1, 1.0]
  baselines: [dadao]
  select.budget: 1
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.compute.straggler.lognormal: 0.1}
      values:
        dadao: {problem.L: 3.02, problem.mu: 2.23, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.105}
        opapc: {problem.L: 0.968, problem.mu: 0.779}
        nids: {algorithm.eta: 0.16, algorithm.lazy: true}
        led: {algorithm.eta: 0.161, algorithm.local_steps: 1, mixing.lazy: true}
        asy_sonata: {algorithm.eta: 0.416}
      unsettled: []
    - report: {cluster.compute.straggler.lognormal: 0.5}
      values:
        dadao: {problem.L: 1.84, problem.mu: 1.69, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.197}
        opapc: {problem.L: 1.47, problem.mu: 0.914}
        nids: {algorithm.eta: 0.16, algorithm.lazy: true}
        led: {algorithm.eta: 0.161, algorithm.local_steps: 1, mixing.lazy: true}
        asy_sonata: {algorithm.eta: 0.434}
      unsettled: []
    - report: {cluster.compute.straggler.lognormal: 1.0}
      values:
        dadao: {problem.L: 1.48, problem.mu: 1.01, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.275}
        opapc: {problem.L: 0.968, problem.mu: 0.779}
        nids: {algorithm.eta: 0.16, algorithm.lazy: true}
        led: {algorithm.eta: 0.157, algorithm.local_steps: 1, mixing.lazy: true}
        asy_sonata: {algorithm.eta: 0.539}
      unsettled: []
    - report: {cluster.compute.straggler.lognormal: 1.5}
      values:
        dadao: {problem.L: 0.779, problem.mu: 0.75, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.686}
        opapc: {problem.L: 1.4, problem.mu: 0.901}
        nids: {algorithm.eta: 0.16, algorithm.lazy: true}
        led: {algorithm.eta: 0.161, algorithm.local_steps: 1, mixing.lazy: true}
        asy_sonata: {algorithm.eta: 0.947}
      unsettled: []
  task: x8fd3705dc4
