# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/lost-messages algorithm.kind=mine.py:Mine`
name: suite-lost-messages
claim: >-
  Least squares on a torus of 32 nodes, whose links lose messages. A gradient takes 0.1 s, and the latency is 0.01 s.
topology: {kind: torus, rows: 4, columns: 8}
problem: {kind: least_squares, data: {kind: dadao_regression}}
cluster:
  compute: {gradient_seconds: 0.1}
  links: {upload: 100, latency: 0.01}
report: {cluster.loss: [0.0, 0.1, 0.3, 0.6]}
select: {to: relative_error=0.003, cost: cluster_seconds, budget: 60, seeds: [100]}
record: {metrics: [relative_error]}
seeds: 5
short:
  report.cluster.loss: [0.3]
  baselines: [asy_sonata]
  select.budget: 1
  select.trials: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.loss: 0.0}
      values:
        dadao: {problem.L: 1.31, problem.mu: 0.775, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 0.716}
        dproxsgt: {algorithm.eta: 0.048, algorithm.order: semi_atc}
        adom_plus: {problem.L: 33.0, problem.mu: 0.332, algorithm.multi_consensus: true}
        push_diging: {algorithm.eta: 0.048}
        asy_sonata: {algorithm.eta: 0.467}
      unsettled: [dadao]
    - report: {cluster.loss: 0.1}
      values:
        dadao: {problem.L: 1.44, problem.mu: 1.39, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 0.563}
        dproxsgt: {algorithm.eta: 0.0431, algorithm.order: semi_atc}
        adom_plus: {problem.L: 2.04, problem.mu: 2.01, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0431}
        asy_sonata: {algorithm.eta: 0.509}
      unsettled: []
    - report: {cluster.loss: 0.3}
      values:
        dadao: {problem.L: 1.13, problem.mu: 1.12, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 0.383}
        dproxsgt: {algorithm.eta: 0.0325, algorithm.order: semi_atc}
        adom_plus: {problem.L: 1.86, problem.mu: 1.83, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0332}
        asy_sonata: {algorithm.eta: 0.555}
      unsettled: [dadao]
    - report: {cluster.loss: 0.6}
      values:
        dadao: {problem.L: 1.07, problem.mu: 0.889, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 0.258}
        dproxsgt: {algorithm.eta: 0.0181, algorithm.order: semi_atc}
        adom_plus: {problem.L: 1.27, problem.mu: 1.24, algorithm.multi_consensus: false}
        push_diging: {algorithm.eta: 0.0185}
        asy_sonata: {algorithm.eta: 0.785}
      unsettled: []
  task: x1d0013afce
