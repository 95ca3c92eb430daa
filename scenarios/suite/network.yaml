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
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.0126, problem.mu: 0.000582, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    a2cid2: {algorithm.step: 0.171, algorithm.momentum: 0.945, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    gossip_sgd: {algorithm.step: 0.336, algorithm.momentum: 0.899, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    asy_sonata: {algorithm.eta: 6.4}
    swift: {algorithm.eta: 2.26}
    dproxsgt: {algorithm.eta: 3.2, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 2.44, algorithm.gamma_x: 0.66, algorithm.gamma_y: 0.66}
    gradient_tracking: {algorithm.eta: 3.2, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 3.37, algorithm.gossip: 1, algorithm.order: atc}
    deepstorm: {algorithm.eta: 2.48, algorithm.beta: 0.469}
    decentralized_sgd: {algorithm.eta: 2.69, algorithm.order: step_first}
    extra: {algorithm.eta: 1.13}
    exact_diffusion: {algorithm.eta: 1.99, algorithm.lazy: false}
    nids: {algorithm.eta: 2.81, algorithm.lazy: false}
    led: {algorithm.eta: 1.64, mixing.lazy: false}
    proxskip: {algorithm.eta: 0.703, algorithm.probability: 0.0625}
    k_gt: {algorithm.eta: 1.67}
    dlm: {algorithm.eta: 1.46, algorithm.penalty: 0.108}
    lt_admm: {algorithm.eta: 1.19, algorithm.penalty: 0.144}
    decentlam: {algorithm.eta: 0.684, algorithm.momentum: 0.761}
    qg_dsgdm: {algorithm.eta: 1.47, algorithm.momentum: 0.646}
    lead: {algorithm.eta: 2.23, algorithm.gamma: 1.0, algorithm.alpha: 0.0731}
    sgp: {algorithm.eta: 2.69}
    push_diging: {algorithm.eta: 1.9}
    ab: {algorithm.eta: 2.81}
    choco_sgd: {algorithm.eta: 3.2, algorithm.gamma: 0.707}
    beer: {algorithm.eta: 1.9, algorithm.gamma: 0.5}
    dfedavg: {algorithm.eta: 2.12, algorithm.momentum: 0.646}
    extragradient: {algorithm.eta: 0.336}
  unsettled: [dadao, a2cid2, gossip_sgd, proxskip, lt_admm]
  task: x894bc265f7
