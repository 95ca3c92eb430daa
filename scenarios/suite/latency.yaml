# yaml-language-server: $schema=../../fedsim/schema.json
# Rank your method: `fedsim run suite/latency algorithm.kind=mine.py:Mine`
name: suite-latency
claim: >-
  Logistic regression with an l1 term and sorted labels on a torus of 64 nodes with thin links. A model takes 0.19 s to
  send, and a gradient 0.01 s.
topology: {kind: torus, rows: 8, columns: 8}
problem:
  kind: logistic
  l2: 0.05
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 0.02}
algorithm: {compress: {kind: top_k, ratio: 0.2}}
cluster:
  compute: {gradient_seconds: 0.01}
  links: {upload: 10, slowdown: 1000}
report: {cluster.links.latency: [0.001, 0.1, 0.3, 1.0]}
select: {to: distance=1e-4, cost: cluster_seconds, budget: 1500, seeds: [100]}
record: {metrics: [distance]}
seeds: 3
short:
  report.cluster.links.latency: [0.1, 1.0]
  baselines: [cdproxsgt]
  select.budget: 5
  select.trials: 1
  seeds: 1
baselines:
  # `make suite` writes these values. They only hold for this task. If you change it, tune again: add baselines=all to
  # the command, or a list of methods.
  tuned:
    - report: {cluster.links.latency: 0.001}
      values:
        cdproxsgt: {algorithm.eta: 0.368, algorithm.gamma_x: 0.761, algorithm.gamma_y: 0.371}
        dproxsgt: {algorithm.eta: 0.685, algorithm.order: semi_atc}
        nids: {algorithm.eta: 0.276, algorithm.lazy: true}
        exact_diffusion: {algorithm.eta: 0.282, algorithm.lazy: true}
        extra: {algorithm.eta: 0.15}
      unsettled: []
    - report: {cluster.links.latency: 0.1}
      values:
        cdproxsgt: {algorithm.eta: 0.378, algorithm.gamma_x: 0.722, algorithm.gamma_y: 0.458}
        dproxsgt: {algorithm.eta: 0.685, algorithm.order: semi_atc}
        nids: {algorithm.eta: 0.276, algorithm.lazy: true}
        exact_diffusion: {algorithm.eta: 0.282, algorithm.lazy: true}
        extra: {algorithm.eta: 0.15}
      unsettled: []
    - report: {cluster.links.latency: 0.3}
      values:
        cdproxsgt: {algorithm.eta: 0.365, algorithm.gamma_x: 0.725, algorithm.gamma_y: 0.474}
        dproxsgt: {algorithm.eta: 0.685, algorithm.order: semi_atc}
        nids: {algorithm.eta: 0.276, algorithm.lazy: true}
        exact_diffusion: {algorithm.eta: 0.282, algorithm.lazy: true}
        extra: {algorithm.eta: 0.15}
      unsettled: []
    - report: {cluster.links.latency: 1.0}
      values:
        cdproxsgt: {algorithm.eta: 0.34, algorithm.gamma_x: 0.642, algorithm.gamma_y: 0.446}
        dproxsgt: {algorithm.eta: 0.685, algorithm.order: semi_atc}
        nids: {algorithm.eta: 0.276, algorithm.lazy: true}
        exact_diffusion: {algorithm.eta: 0.282, algorithm.lazy: true}
        extra: {algorithm.eta: 0.15}
      unsettled: [cdproxsgt]
  task: xfbea697646
