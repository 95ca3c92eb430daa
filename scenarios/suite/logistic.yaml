# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/logistic algorithm.kind=mine.py:Mine`
name: suite-logistic
claim: >-
  Logistic regression on a ring of 8 nodes, if gradients are expensive.
topology: {kind: ring, n: 8}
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
    dadao: {problem.L: 0.319, problem.mu: 0.0193, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 0.412}
    a2cid2: {algorithm.step: 0.172, algorithm.momentum: 0.27, algorithm.equalise_speeds: true, schedule.ratio: 0.58}
    gossip_sgd: {algorithm.step: 0.206, algorithm.momentum: 0.123, algorithm.equalise_speeds: true, schedule.ratio: 0.228}
    asy_sonata: {algorithm.eta: 10.6}
    swift: {algorithm.eta: 0.255}
    opapc: {problem.L: 0.0659, problem.mu: 0.0153}
    adom_plus: {problem.L: 0.0491, problem.mu: 0.0486, algorithm.multi_consensus: true}
    dproxsgt: {algorithm.eta: 3.43, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 3.2, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.825}
    gradient_tracking: {algorithm.eta: 3.43, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 7.88, algorithm.gossip: 7, algorithm.order: atc}
    deepstorm: {algorithm.eta: 3.19, algorithm.beta: 0.914}
    decentralized_sgd: {algorithm.eta: 0.266, algorithm.order: step_first}
    extra: {algorithm.eta: 2.58}
    exact_diffusion: {algorithm.eta: 4.84, algorithm.lazy: true}
    nids: {algorithm.eta: 4.84, algorithm.lazy: true}
    led: {algorithm.eta: 4.84, algorithm.local_steps: 1, mixing.lazy: true}
    proxskip: {algorithm.eta: 4.84, algorithm.probability: 1.0}
    k_gt: {algorithm.eta: 3.16, algorithm.local_steps: 1}
    dlm: {algorithm.eta: 3.2, algorithm.penalty: 0.0374}
    lt_admm: {algorithm.eta: 3.46, algorithm.penalty: 0.0536, algorithm.local_steps: 1}
    decentlam: {algorithm.eta: 0.0251, algorithm.momentum: 0.954}
    qg_dsgdm: {algorithm.eta: 0.0519, algorithm.momentum: 0.844}
    lead: {algorithm.eta: 4.57, algorithm.gamma: 1.0, algorithm.alpha: 0.711}
    sgp: {algorithm.eta: 0.266}
    push_diging: {algorithm.eta: 3.21}
    ab: {algorithm.eta: 3.28}
    choco_sgd: {algorithm.eta: 0.266, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 1.93, algorithm.gamma: 0.896}
    dfedavg: {algorithm.eta: 0.267, algorithm.local_steps: 1, algorithm.momentum: 0.302}
    extragradient: {algorithm.eta: 0.467}
  unsettled: [dadao, prox_gt_sa, qg_dsgdm]
  task: xb8360bffb7
