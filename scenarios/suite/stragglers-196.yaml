# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/stragglers-196 algorithm.kind=mine.py:Mine`
name: suite-stragglers-196
claim: >-
  The task `stragglers` on a torus of 196 nodes, with the spread 1.
topology: {kind: torus, rows: 14, columns: 14}
rates: {kind: uniform}
problem: {kind: least_squares, data: {kind: dadao_regression}}
cluster:
  compute: {gradient_seconds: 0.1, straggler: {lognormal: 1.0}}
  links: {upload: 1000, latency: 0.00005}
select: {to: relative_error=0.003, cost: cluster_seconds, budget: 240, seeds: [100, 101, 102]}
record: {metrics: [relative_error]}
seeds: 5
short:
  topology: {kind: torus, rows: 3, columns: 3}
  baselines: [dadao]
  select.budget: 1
  select.trials: 1
  select.seeds: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 1.68, problem.mu: 1.39, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.438}
    opapc: {problem.L: 0.878, problem.mu: 0.758}
    nids: {algorithm.eta: 0.0994, algorithm.lazy: true}
    led: {algorithm.eta: 0.0985, algorithm.local_steps: 1, mixing.lazy: true}
  unsettled: []
  task: x9b24e92e68
