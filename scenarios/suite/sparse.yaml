# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/sparse algorithm.kind=mine.py:Mine`
name: suite-sparse
claim: >-
  Logistic regression with an l1 term on a ring of 8 nodes, with sorted labels and top-k compression.
topology: {kind: ring, n: 8}
problem:
  kind: logistic
  l2: 0.05
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 0.02}
algorithm: {compress: {kind: top_k, ratio: 0.2}}
select: {to: distance=1e-5, cost: bytes, budget: 3.0e+6, seeds: [100]}
schedule: {horizon: 20000}  # for methods that need one
record: {metrics: [distance]}
seeds: 3
short: {baselines: [cdproxsgt], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dproxsgt: {algorithm.eta: 1.36, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 0.927, algorithm.gamma_x: 0.875, algorithm.gamma_y: 0.563}
    prox_gt_sa: {algorithm.eta: 4.16, algorithm.gossip: 3, algorithm.order: atc}
    deepstorm: {algorithm.eta: 1.26, algorithm.beta: 0.0917}
    decentralized_sgd: {algorithm.eta: 0.0627, algorithm.order: step_first}
    extra: {algorithm.eta: 1.02}
    exact_diffusion: {algorithm.eta: 1.8, algorithm.lazy: true}
    nids: {algorithm.eta: 2.28, algorithm.lazy: true}
    choco_sgd: {algorithm.eta: 0.0181, algorithm.gamma: 0.882}
    extragradient: {algorithm.eta: 0.0613}
  unsettled: [choco_sgd]
  task: xa2269a328b
