# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/quadratic algorithm.kind=mine.py:Mine`
name: suite-quadratic
claim: >-
  Quadratics with the condition number 100 on a ring of 8 nodes.
topology: {kind: ring, n: 8}
rates: {kind: uniform}
problem:
  kind: quadratic
  # All nodes share their flattest direction, so the mean is ill-conditioned, too.
  curvatures: [[1, 19, 100], [1, 1, 63], [1, 1, 58], [1, 67, 91], [1, 16, 99], [1, 12, 87], [1, 74, 64], [1, 1, 91]]
  centres: [[-1.3, 0.8, -0.2], [0.3, 0.5, 0.7], [1.4, 2.0, 0.9], [2.4, 0.3, 1.4],
    [1.9, 1.1, 0.3], [0.1, 0.5, 1.2], [-0.0, 0.8, 0.8], [1.5, 1.2, 1.4]]
select: {to: distance=1e-4, cost: communications, budget: 12000, seeds: [100]}
schedule: {horizon: 20000}  # for methods that need one
record: {every: 2, metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 5.63, problem.mu: 2.72, algorithm.init: theorem4, algorithm.equalise_speeds: true, schedule.ratio: 16.0}
    a2cid2: {algorithm.step: 0.00234, algorithm.momentum: 0.037, algorithm.equalise_speeds: true, schedule.ratio: 1.0}
    gossip_sgd: {algorithm.step: 0.00293, algorithm.momentum: 0.244, algorithm.equalise_speeds: true, schedule.ratio: 0.638}
    asy_sonata: {algorithm.eta: 0.0718}
    swift: {algorithm.eta: 0.00297}
    continuized: {problem.L: 72.3, problem.mu: 1.01}
    msda: {problem.L: 135.0, problem.mu: 1.28}
    opapc: {problem.L: 36.7, problem.mu: 0.622}
    adom_plus: {problem.L: 1080.0, problem.mu: 0.0612, algorithm.multi_consensus: false}
    dproxsgt: {algorithm.eta: 0.0213, algorithm.order: semi_atc}
    cdproxsgt: {algorithm.eta: 0.0221, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.753}
    gradient_tracking: {algorithm.eta: 0.0213, algorithm.order: semi_atc}
    prox_gt_sa: {algorithm.eta: 0.0214, algorithm.gossip: 1, algorithm.order: semi_atc}
    deepstorm: {algorithm.eta: 0.0214, algorithm.beta: 0.268}
    decentralized_sgd: {algorithm.eta: 0.00197, algorithm.order: step_first}
    extra: {algorithm.eta: 0.0114}
    exact_diffusion: {algorithm.eta: 0.0213, algorithm.lazy: true}
    nids: {algorithm.eta: 0.0213, algorithm.lazy: true}
    led: {algorithm.eta: 0.0202, algorithm.local_steps: 3, mixing.lazy: false}
    proxskip: {algorithm.eta: 0.0175, algorithm.probability: 0.407}
    k_gt: {algorithm.eta: 0.00933, algorithm.local_steps: 3}
    admm: {algorithm.penalty: 4.82}
    dlm: {algorithm.eta: 0.0178, algorithm.penalty: 2.67}
    lt_admm: {algorithm.eta: 0.00339, algorithm.penalty: 11.4, algorithm.local_steps: 16}
    decentlam: {algorithm.eta: 0.000123, algorithm.momentum: 0.981}
    qg_dsgdm: {algorithm.eta: 0.000114, algorithm.momentum: 0.954}
    lead: {algorithm.eta: 0.0212, algorithm.gamma: 1.0, algorithm.alpha: 0.62}
    sgp: {algorithm.eta: 0.00197}
    push_diging: {algorithm.eta: 0.0213}
    ab: {algorithm.eta: 0.0228}
    choco_sgd: {algorithm.eta: 0.00206, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 0.0108, algorithm.gamma: 0.539}
    dfedavg: {algorithm.eta: 0.000136, algorithm.local_steps: 15, algorithm.momentum: 0.0}
    extragradient: {algorithm.eta: 0.00215}
  unsettled: [lt_admm]
  task: x89ad95e034
