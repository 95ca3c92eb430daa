# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/logistic algorithm.kind=mine.py:Mine`
name: suite-logistic
claim: >-
  Logistic regression on a ring of 8 nodes, if gradients are expensive.
topology: {kind: ring, n: 8}
rates: {kind: uniform}
problem:
  kind: logistic
  l2: 0.02
  data: {kind: breast_cancer, normalise: columns}
select: {to: distance=1e-5, cost: gradients, budget: 4000, seeds: [100]}
schedule: {horizon: 20000}  # for methods that need one
record: {metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.227, problem.mu: 0.0128, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.197}
    a2cid2: {algorithm.step: 0.23, algorithm.momentum: 0.048, algorithm.equalise_speeds: true, schedule.ratio: 0.363}
    gossip_sgd: {algorithm.step: 0.226, algorithm.momentum: 0.058, algorithm.equalise_speeds: false, schedule.ratio: 0.282}
    asy_sonata: {algorithm.eta: 10.6}
    swift: {algorithm.eta: 0.255}
    opapc: {problem.L: 0.0725, problem.mu: 0.0151}
    adom_plus: {problem.L: 0.0542, problem.mu: 0.0421, algorithm.multi_consensus: true}
    dproxsgt: {algorithm.eta: 3.43, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 3.23, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.777}
    gradient_tracking: {algorithm.eta: 3.43, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 7.9, algorithm.gossip: 15, algorithm.order: atc}
    deepstorm: {algorithm.eta: 3.19, algorithm.beta: 0.657}
    decentralized_sgd: {algorithm.eta: 0.266, algorithm.order: step_first}
    extra: {algorithm.eta: 2.58}
    exact_diffusion: {algorithm.eta: 4.84, algorithm.lazy: true}
    nids: {algorithm.eta: 4.84, algorithm.lazy: true}
    led: {algorithm.eta: 4.82, algorithm.local_steps: 1, mixing.lazy: true}
    proxskip: {algorithm.eta: 4.72, algorithm.probability: 1.0}
    k_gt: {algorithm.eta: 3.19, algorithm.local_steps: 1}
    dlm: {algorithm.eta: 3.2, algorithm.penalty: 0.0373}
    lt_admm: {algorithm.eta: 3.19, algorithm.penalty: 0.0464, algorithm.local_steps: 1}
    decentlam: {algorithm.eta: 0.0259, algorithm.momentum: 0.955}
    qg_dsgdm: {algorithm.eta: 0.0508, algorithm.momentum: 0.843}
    lead: {algorithm.eta: 4.59, algorithm.gamma: 1.0, algorithm.alpha: 0.784}
    sgp: {algorithm.eta: 0.266}
    push_diging: {algorithm.eta: 3.21}
    ab: {algorithm.eta: 3.28}
    choco_sgd: {algorithm.eta: 0.263, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 1.9, algorithm.gamma: 0.785}
    dfedavg: {algorithm.eta: 0.267, algorithm.local_steps: 1, algorithm.momentum: 0.141}
    extragradient: {algorithm.eta: 0.467}
  unsettled: [dlm]
  task: xac1b4ae9bc
