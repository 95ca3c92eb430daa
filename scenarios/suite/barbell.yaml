# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/barbell algorithm.kind=mine.py:Mine`
name: suite-barbell
claim: >-
  Logistic regression on two cliques of 5 nodes with one edge between them, and sorted labels.
topology: {kind: barbell, clique: 5}
rates: {kind: uniform}
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
select: {to: distance=1e-4, cost: communications, budget: 10000, seeds: [100]}
schedule: {horizon: 20000}  # for methods that need one
record: {metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    dadao: {problem.L: 0.194, problem.mu: 0.188, algorithm.init: local, algorithm.equalise_speeds: true, schedule.ratio: 5.79}
    a2cid2: {algorithm.step: 0.00763, algorithm.momentum: 0.626, algorithm.equalise_speeds: false, schedule.ratio: 4.26}
    gossip_sgd: {algorithm.step: 0.0702, algorithm.momentum: 0.592, algorithm.equalise_speeds: false, schedule.ratio: 0.43}
    asy_sonata: {algorithm.eta: 1.07}
    swift: {algorithm.eta: 0.0589}
    continuized: {problem.L: 0.44, problem.mu: 0.167}
    msda: {problem.L: 2.35, problem.mu: 0.149}
    opapc: {problem.L: 0.297, problem.mu: 0.0742}
    adom_plus: {problem.L: 5.08, problem.mu: 0.00323, algorithm.multi_consensus: false}
    dproxsgt: {algorithm.eta: 0.19, algorithm.order: semi_atc}
    cdproxsgt: {algorithm.eta: 0.168, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.691}
    gradient_tracking: {algorithm.eta: 0.19, algorithm.order: semi_atc}
    prox_gt_sa: {algorithm.eta: 0.189, algorithm.gossip: 1, algorithm.order: semi_atc}
    deepstorm: {algorithm.eta: 0.187, algorithm.beta: 0.178}
    decentralized_sgd: {algorithm.eta: 0.0365, algorithm.order: step_first}
    extra: {algorithm.eta: 0.638}
    exact_diffusion: {algorithm.eta: 0.922, algorithm.lazy: false}
    nids: {algorithm.eta: 0.922, algorithm.lazy: false}
    led: {algorithm.eta: 0.333, algorithm.local_steps: 3, mixing.lazy: false}
    proxskip: {algorithm.eta: 0.445, algorithm.probability: 0.645}
    k_gt: {algorithm.eta: 0.186, algorithm.local_steps: 1}
    admm: {algorithm.penalty: 0.14}
    dlm: {algorithm.eta: 0.546, algorithm.penalty: 0.185}
    lt_admm: {algorithm.eta: 0.0641, algorithm.penalty: 0.368, algorithm.local_steps: 16}
    decentlam: {algorithm.eta: 0.00594, algorithm.momentum: 0.95}
    qg_dsgdm: {algorithm.eta: 0.00787, algorithm.momentum: 0.855}
    lead: {algorithm.eta: 0.71, algorithm.gamma: 1.0, algorithm.alpha: 0.97}
    sgp: {algorithm.eta: 0.0365}
    push_diging: {algorithm.eta: 0.19}
    ab: {algorithm.eta: 0.198}
    choco_sgd: {algorithm.eta: 0.0358, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 0.163, algorithm.gamma: 0.855}
    dfedavg: {algorithm.eta: 0.0371, algorithm.local_steps: 1, algorithm.momentum: 0.989}
    extragradient: {algorithm.eta: 0.0365}
  unsettled: []
  task: x53e2293c90
