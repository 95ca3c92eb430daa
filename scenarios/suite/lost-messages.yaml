# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/lost-messages algorithm.kind=mine.py:Mine`
name: suite-lost-messages
claim: >-
  Least squares on a torus of 32 nodes, whose links lose messages. A gradient takes 0.1 s, and the latency is 0.01 s.
topology: {kind: torus, rows: 4, columns: 8}
rates: {kind: uniform}
problem: {kind: least_squares, data: {kind: dadao_regression}}
cluster:
  compute: {gradient_seconds: 0.1}
  links: {upload: 100, latency: 0.01}
report: {cluster.loss: [0.0, 0.1, 0.3, 0.6]}
select: {to: relative_error=0.003, cost: cluster_seconds, budget: 60, seeds: [100, 101, 102]}
record: {metrics: [relative_error]}
seeds: 5
short:
  report.cluster.loss: [0.3]
  baselines: [asy_sonata]
  select.budget: 1
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.loss: 0.0}
      values:
        dadao: {problem.L: 1.71, problem.mu: 1.58, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 0.276}
        dproxsgt: {algorithm.eta: 0.048, algorithm.order: semi_atc}
        adom_plus: {problem.L: 35.4, problem.mu: 0.345, algorithm.multi_consensus: true}
        push_diging: {algorithm.eta: 0.048}
        asy_sonata: {algorithm.eta: 0.467}
      unsettled: []
    - report: {cluster.loss: 0.1}
      values:
        dadao: {problem.L: 1.82, problem.mu: 1.54, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 0.076}
        dproxsgt: {algorithm.eta: 0.0431, algorithm.order: semi_atc}
        adom_plus: {problem.L: 2.12, problem.mu: 2.1, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0431}
        asy_sonata: {algorithm.eta: 0.488}
      unsettled: []
    - report: {cluster.loss: 0.3}
      values:
        dadao: {problem.L: 2.58, problem.mu: 2.47, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 0.333}
        dproxsgt: {algorithm.eta: 0.0332, algorithm.order: semi_atc}
        adom_plus: {problem.L: 175.0, problem.mu: 0.0623, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0332}
        asy_sonata: {algorithm.eta: 0.555}
      unsettled: []
    - report: {cluster.loss: 0.6}
      values:
        dadao: {problem.L: 2.14, problem.mu: 1.92, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 0.0838}
        dproxsgt: {algorithm.eta: 0.0181, algorithm.order: semi_atc}
        adom_plus: {problem.L: 140.0, problem.mu: 0.0357, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0185}
        asy_sonata: {algorithm.eta: 0.768}
      unsettled: []
  task: xc4c537cb68
