# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/density algorithm.kind=mine.py:Mine`
name: suite-density
claim: >-
  Least squares on 50 random points in the unit square, which have an edge if their distance is at most the radius.
topology: {kind: random_geometric, n: 50, radius: 0.25, seed: 0}
problem: {kind: least_squares, data: {kind: dadao_regression}}
report: {topology.radius: [0.25, 0.35, 0.5, 0.8]}
select: {to: relative_error=0.003, cost: communications, budget: 2.0e+5, seeds: [100]}
record: {metrics: [relative_error]}
seeds: 5
variants:
  dadao with SDP rates: {algorithm.kind: dadao, rates.kind: sdp}
  dadao with degree rates: {algorithm.kind: dadao, rates.kind: degree}
  opapc on a tree: {algorithm.kind: opapc, topology.spanning_tree: true}
  led on a tree: {algorithm.kind: led, topology.spanning_tree: true}
short:
  topology.n: 8
  report.topology.radius: [0.7, 0.8]
  baselines: []
  select.budget: 40
  select.trials: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {topology.radius: 0.25}
      values:
        dadao with SDP rates: {problem.L: 1.1, problem.mu: 1.08, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 2.05}
        dadao with degree rates: {problem.L: 1.19, problem.mu: 1.07, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
        opapc on a tree: {problem.L: 0.917, problem.mu: 0.779}
        led on a tree: {algorithm.eta: 0.0498, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 0.92, problem.mu: 0.92, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 2.49}
        opapc: {problem.L: 0.917, problem.mu: 0.779}
        led: {algorithm.eta: 0.124, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: [dadao with SDP rates, dadao with degree rates]
    - report: {topology.radius: 0.35}
      values:
        dadao with SDP rates: {problem.L: 0.945, problem.mu: 0.886, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.61}
        dadao with degree rates: {problem.L: 0.944, problem.mu: 0.892, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 2.1}
        opapc on a tree: {problem.L: 0.888, problem.mu: 0.849}
        led on a tree: {algorithm.eta: 0.0467, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 0.935, problem.mu: 0.92, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 2.49}
        opapc: {problem.L: 0.917, problem.mu: 0.779}
        led: {algorithm.eta: 0.196, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: []
    - report: {topology.radius: 0.5}
      values:
        dadao with SDP rates: {problem.L: 0.9, problem.mu: 0.9, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 2.52}
        dadao with degree rates: {problem.L: 0.945, problem.mu: 0.886, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.61}
        opapc on a tree: {problem.L: 0.888, problem.mu: 0.849}
        led on a tree: {algorithm.eta: 0.0464, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 1.53, problem.mu: 1.43, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.16}
        opapc: {problem.L: 0.868, problem.mu: 0.779}
        led: {algorithm.eta: 0.282, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: [dadao]
    - report: {topology.radius: 0.8}
      values:
        dadao with SDP rates: {problem.L: 0.941, problem.mu: 0.902, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.38}
        dadao with degree rates: {problem.L: 0.902, problem.mu: 0.897, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.73}
        opapc on a tree: {problem.L: 0.888, problem.mu: 0.849}
        led on a tree: {algorithm.eta: 0.086, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 0.945, problem.mu: 0.886, algorithm.init: auto, algorithm.equalise_speeds: true, schedule.ratio: 1.61}
        opapc: {problem.L: 0.822, problem.mu: 0.779}
        led: {algorithm.eta: 0.398, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: []
  task: x1bdb1e7a95
