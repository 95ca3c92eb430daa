# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/quadratic algorithm.kind=mine.py:Mine`
name: suite-quadratic
claim: >-
  Quadratics with the condition number 100 on a ring of 8 nodes.
topology: {kind: ring, n: 8}
problem:
  kind: quadratic
  # All nodes share their flattest direction, so the mean is ill-conditioned, too.
  curvatures: [[1, 19, 100], [1, 1, 63], [1, 1, 58], [1, 67, 91], [1, 16, 99], [1, 12, 87], [1, 74, 64], [1, 1, 91]]
  centres: [[-1.3, 0.8, -0.2], [0.3, 0.5, 0.7], [1.4, 2.0, 0.9], [2.4, 0.3, 1.4],
    [1.9, 1.1, 0.3], [0.1, 0.5, 1.2], [-0.0, 0.8, 0.8], [1.5, 1.2, 1.4]]
select: {to: distance=1e-4, cost: communications, seeds: [100]}
schedule: {horizon: 300}
record: {every: 2, metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command.
  tuned:
    dadao: {problem.L: 30.7, problem.mu: 1.33, algorithm.init: local}
    a2cid2: {algorithm.step: 0.00534, algorithm.momentum: 0.0}
    gossip_sgd: {algorithm.step: 0.00525, algorithm.momentum: 0.032}
    continuized: {problem.L: 77.1, problem.mu: 1.0}
    msda: {problem.L: 132.0, problem.mu: 1.23}
    opapc: {problem.L: 52.0, problem.mu: 0.581}
    adom_plus: {problem.L: 160.0, problem.mu: 0.0598, algorithm.multi_consensus: false}
    dproxsgt: {algorithm.eta: 0.0213, algorithm.order: semi_atc}
    cdproxsgt: {algorithm.eta: 0.0224, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.656}
    gradient_tracking: {algorithm.eta: 0.0213, algorithm.order: semi_atc}
    prox_gt_sa: {algorithm.eta: 0.0213, algorithm.gossip: 1, algorithm.order: semi_atc}
    deepstorm: {algorithm.eta: 0.0215, algorithm.beta: 0.821}
    decentralized_sgd: {algorithm.eta: 0.00692, algorithm.order: step_first}
    extra: {algorithm.eta: 0.0114}
    exact_diffusion: {algorithm.eta: 0.0213, algorithm.lazy: true}
    nids: {algorithm.eta: 0.0213, algorithm.lazy: true}
    led: {algorithm.eta: 0.0213, algorithm.local_steps: 3}
    proxskip: {algorithm.eta: 0.0179, algorithm.probability: 0.426}
    k_gt: {algorithm.eta: 0.00707, algorithm.local_steps: 4}
    admm: {algorithm.penalty: 4.82}
    dlm: {algorithm.eta: 0.018, algorithm.penalty: 2.69}
    lt_admm: {algorithm.eta: 0.0158, algorithm.penalty: 13.7, algorithm.local_steps: 3}
    decentlam: {algorithm.eta: 0.000288, algorithm.momentum: 0.97}
    qg_dsgdm: {algorithm.eta: 0.000758, algorithm.momentum: 0.958}
    lead: {algorithm.eta: 0.0213, algorithm.gamma: 1.0, algorithm.alpha: 0.587}
    sgp: {algorithm.eta: 0.00692}
    push_diging: {algorithm.eta: 0.0213}
    ab: {algorithm.eta: 0.0228}
    choco_sgd: {algorithm.eta: 0.00692, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 0.0114, algorithm.gamma: 0.5}
    dfedavg: {algorithm.eta: 0.000812, algorithm.local_steps: 10, algorithm.momentum: 0.047}
    extragradient: {algorithm.eta: 0.00841}
  unsettled: [lt_admm, decentlam, qg_dsgdm]
