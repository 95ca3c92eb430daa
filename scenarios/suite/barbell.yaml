# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/barbell algorithm.kind=mine.py:Mine`
name: suite-barbell
claim: >-
  Logistic regression on two cliques of 5 nodes with one edge between them, and sorted labels.
topology: {kind: barbell, clique: 5}
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
select: {to: distance=1e-4, cost: communications, seeds: [100]}
schedule: {horizon: 150}
record: {metrics: [distance]}
seeds: 3
short: {baselines: [nids], select.trials: 1, seeds: 1, schedule.horizon: 4}
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command.
  tuned:
    dadao: {problem.L: 0.664, problem.mu: 0.1, algorithm.init: local}
    a2cid2: {algorithm.step: 0.143, algorithm.momentum: 0.0}
    gossip_sgd: {algorithm.step: 0.0304, algorithm.momentum: 0.765}
    continuized: {problem.L: 0.451, problem.mu: 0.168}
    msda: {problem.L: 2.39, problem.mu: 0.149}
    opapc: {problem.L: 0.295, problem.mu: 0.0786}
    adom_plus: {problem.L: 1.84, problem.mu: 0.024, algorithm.multi_consensus: true}
    dproxsgt: {algorithm.eta: 0.194, algorithm.order: atc}
    cdproxsgt: {algorithm.eta: 0.157, algorithm.gamma_x: 0.959, algorithm.gamma_y: 0.8}
    gradient_tracking: {algorithm.eta: 0.194, algorithm.order: atc}
    prox_gt_sa: {algorithm.eta: 0.548, algorithm.gossip: 3, algorithm.order: atc}
    deepstorm: {algorithm.eta: 0.191, algorithm.beta: 0.867}
    decentralized_sgd: {algorithm.eta: 0.0851, algorithm.order: step_first}
    extra: {algorithm.eta: 0.638}
    exact_diffusion: {algorithm.eta: 0.922, algorithm.lazy: false}
    nids: {algorithm.eta: 0.922, algorithm.lazy: false}
    led: {algorithm.eta: 0.492, algorithm.local_steps: 2}
    proxskip: {algorithm.eta: 0.711, algorithm.probability: 1.0}
    k_gt: {algorithm.eta: 0.187, algorithm.local_steps: 1}
    admm: {algorithm.penalty: 0.14}
    dlm: {algorithm.eta: 0.544, algorithm.penalty: 0.185}
    lt_admm: {algorithm.eta: 0.507, algorithm.penalty: 0.34, algorithm.local_steps: 2}
    decentlam: {algorithm.eta: 0.0113, algorithm.momentum: 0.929}
    qg_dsgdm: {algorithm.eta: 0.0246, algorithm.momentum: 0.793}
    lead: {algorithm.eta: 0.714, algorithm.gamma: 1.0, algorithm.alpha: 0.495}
    sgp: {algorithm.eta: 0.0851}
    push_diging: {algorithm.eta: 0.19}
    ab: {algorithm.eta: 0.198}
    choco_sgd: {algorithm.eta: 0.0828, algorithm.gamma: 1.0}
    beer: {algorithm.eta: 0.172, algorithm.gamma: 0.862}
    dfedavg: {algorithm.eta: 0.0847, algorithm.local_steps: 1, algorithm.momentum: 0.088}
    extragradient: {algorithm.eta: 0.0869}
  unsettled: [opapc, prox_gt_sa, lt_admm]
