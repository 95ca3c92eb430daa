# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/density algorithm.kind=mine.py:Mine`
name: suite-density
claim: >-
  Least squares on 50 random points in the unit square, which have an edge if their distance is at most the radius.
topology: {kind: random_geometric, n: 50, radius: 0.25, seed: 0}
rates: {kind: uniform}
problem: {kind: least_squares, data: {kind: dadao_regression}}
report: {topology.radius: [0.25, 0.35, 0.5, 0.8]}
select: {to: relative_error=0.003, cost: communications, budget: 2.0e+5, seeds: [100, 101, 102]}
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
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {topology.radius: 0.25}
      values:
        dadao with SDP rates: {problem.L: 1.5, problem.mu: 1.39, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 4.18}
        dadao with degree rates: {problem.L: 1.47, problem.mu: 1.47, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.71}
        opapc on a tree: {problem.L: 0.968, problem.mu: 0.779}
        led on a tree: {algorithm.eta: 0.0494, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 1.48, problem.mu: 1.4, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 3.79}
        opapc: {problem.L: 0.929, problem.mu: 0.748}
        led: {algorithm.eta: 0.125, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: []
    - report: {topology.radius: 0.35}
      values:
        dadao with SDP rates: {problem.L: 2.14, problem.mu: 2.1, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 1.29}
        dadao with degree rates: {problem.L: 2.56, problem.mu: 2.16, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 2.27}
        opapc on a tree: {problem.L: 0.968, problem.mu: 0.779}
        led on a tree: {algorithm.eta: 0.0468, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 1.93, problem.mu: 1.17, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 14.1}
        opapc: {problem.L: 0.968, problem.mu: 0.779}
        led: {algorithm.eta: 0.197, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: [dadao with degree rates]
    - report: {topology.radius: 0.5}
      values:
        dadao with SDP rates: {problem.L: 2.31, problem.mu: 2.27, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 15.3}
        dadao with degree rates: {problem.L: 1.4, problem.mu: 1.37, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 14.1}
        opapc on a tree: {problem.L: 1.38, problem.mu: 1.09}
        led on a tree: {algorithm.eta: 0.0456, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 2.27, problem.mu: 2.25, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 2.7}
        opapc: {problem.L: 1.02, problem.mu: 0.937}
        led: {algorithm.eta: 0.285, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: []
    - report: {topology.radius: 0.8}
      values:
        dadao with SDP rates: {problem.L: 1.62, problem.mu: 1.58, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 15.1}
        dadao with degree rates: {problem.L: 2.48, problem.mu: 2.18, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 1.93}
        opapc on a tree: {problem.L: 1.36, problem.mu: 1.11}
        led on a tree: {algorithm.eta: 0.0854, algorithm.local_steps: 1, mixing.lazy: false}
        dadao: {problem.L: 1.58, problem.mu: 1.39, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 4.81}
        opapc: {problem.L: 0.822, problem.mu: 0.779}
        led: {algorithm.eta: 0.401, algorithm.local_steps: 1, mixing.lazy: false}
      unsettled: [opapc on a tree]
  task: x405c57d355
