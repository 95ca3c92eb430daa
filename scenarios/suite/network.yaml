# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/network algorithm.kind=mine.py:Mine`
name: suite-network
claim: >-
  A small neural network on a ring of 5 nodes, each with about two of the ten digits.
topology: {kind: ring, n: 5}
rates: {kind: uniform}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  hidden: [16]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  weights: uniform
  partition: {kind: sorted}
algorithm: {batch: {size: 16}, local_steps: 2, compress: {kind: top_k, ratio: 0.2}}
select: {metric: loss, at: {bytes: 3.0e+6}, seeds: [100, 101, 102]}
schedule: {horizon: 1000}
record: {every: 5, metrics: [loss]}
seeds: 5
short: {baselines: [decentralized_sgd], select.trials: 1, select.seeds: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.014, problem.mu: 0.000252, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    a2cid2: {algorithm.step: 0.117, algorithm.momentum: 0.949, algorithm.equalise_speeds: false, schedule.ratio: 16.0}
    gossip_sgd: {algorithm.step: 0.22, algorithm.momentum: 0.927, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    asy_sonata: {algorithm.eta: 6.0}
    swift: {algorithm.eta: 1.6}
    dproxsgt: {algorithm.eta: 3.2, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 2.92, algorithm.gamma_x: 0.691, algorithm.gamma_y: 0.456}
    gradient_tracking: {algorithm.eta: 3.2, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 2.91, algorithm.gossip: 1, algorithm.order: atc}
    deepstorm: {algorithm.eta: 2.62, algorithm.beta: 0.703}
    decentralized_sgd: {algorithm.eta: 2.69, algorithm.order: step_first}
    extra: {algorithm.eta: 1.13}
    exact_diffusion: {algorithm.eta: 2.47, algorithm.lazy: false}
    nids: {algorithm.eta: 3.0, algorithm.lazy: false}
    led: {algorithm.eta: 2.07, mixing.lazy: false}
    proxskip: {algorithm.eta: 0.605, algorithm.probability: 0.0625}
    k_gt: {algorithm.eta: 1.64}
    dlm: {algorithm.eta: 1.39, algorithm.penalty: 0.0964}
    lt_admm: {algorithm.eta: 1.2, algorithm.penalty: 0.16}
    decentlam: {algorithm.eta: 1.21, algorithm.momentum: 0.717}
    qg_dsgdm: {algorithm.eta: 1.4, algorithm.momentum: 0.73}
    lead: {algorithm.eta: 2.0, algorithm.gamma: 1.0, algorithm.alpha: 0.0464}
    sgp: {algorithm.eta: 2.69}
    push_diging: {algorithm.eta: 2.47}
    ab: {algorithm.eta: 2.69}
    choco_sgd: {algorithm.eta: 3.53, algorithm.gamma: 0.738}
    beer: {algorithm.eta: 1.61, algorithm.gamma: 0.523}
    dfedavg: {algorithm.eta: 2.14, algorithm.momentum: 0.551}
    extragradient: {algorithm.eta: 0.322}
  unsettled: [gossip_sgd]
  task: x367264ed65
