# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/network algorithm.kind=mine.py:Mine`
name: suite-network
claim: >-
  A small neural network on a ring of 5 nodes, each with about two of the ten digits.
topology: {kind: ring, n: 5}
problem:
  kind: module
  hidden: [16]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  weights: uniform
  partition: {kind: sorted}
algorithm: {batch: {size: 16}, local_steps: 2, compress: {kind: top_k, ratio: 0.2}}
select: {metric: loss, at: {bytes: 3.0e+6}, seeds: [100]}
schedule: {horizon: 1000}
record: {every: 5, metrics: [loss]}
seeds: 5
short: {baselines: [decentralized_sgd], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command.
  tuned:
    dadao: {problem.L: 0.38, problem.mu: 0.001, algorithm.init: local}
    a2cid2: {algorithm.step: 1.83, algorithm.momentum: 0.454}
    gossip_sgd: {algorithm.step: 1.71, algorithm.momentum: 0.541}
    dproxsgt: {algorithm.eta: 3.97, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 3.04, algorithm.gamma_x: 0.695, algorithm.gamma_y: 0.491}
    gradient_tracking: {algorithm.eta: 3.97, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 2.47, algorithm.gossip: 1, algorithm.order: atc}
    deepstorm: {algorithm.eta: 3.22, algorithm.beta: 0.684}
    decentralized_sgd: {algorithm.eta: 3.06, algorithm.order: step_first}
    extra: {algorithm.eta: 1.6}
    exact_diffusion: {algorithm.eta: 3.2, algorithm.lazy: false}
    nids: {algorithm.eta: 2.87, algorithm.lazy: false}
    led: {algorithm.eta: 1.67}
    proxskip: {algorithm.eta: 1.04, algorithm.probability: 0.0625}
    k_gt: {algorithm.eta: 1.6}
    dlm: {algorithm.eta: 1.46, algorithm.penalty: 0.108}
    lt_admm: {algorithm.eta: 1.31, algorithm.penalty: 0.197}
    decentlam: {algorithm.eta: 0.574, algorithm.momentum: 0.809}
    qg_dsgdm: {algorithm.eta: 1.31, algorithm.momentum: 0.787}
    lead: {algorithm.eta: 2.23, algorithm.gamma: 1.0, algorithm.alpha: 0.0731}
    sgp: {algorithm.eta: 3.06}
    push_diging: {algorithm.eta: 3.2}
    ab: {algorithm.eta: 2.87}
    choco_sgd: {algorithm.eta: 3.2, algorithm.gamma: 0.841}
    beer: {algorithm.eta: 1.9, algorithm.gamma: 0.5}
    dfedavg: {algorithm.eta: 2.41, algorithm.momentum: 0.829}
    extragradient: {algorithm.eta: 0.383}
  unsettled: [proxskip, lt_admm]
