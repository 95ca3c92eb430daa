# yaml-language-server: $schema=../../fedsim/schema.json
name: dproxsgt-tuned
claim: >-
  Softmax regression with l1 on label-sorted digits on a ring of twenty nodes, with the step size of every method
  tuned on the same grid. The best step sizes lie inside the grid (0.3 for D-PSGD, and 1 for the others). With equal
  samples, DProxSGT's best loss is within 1 % of all-reduce's, DEEPSTORM's within 5 % (it takes two gradients per
  record, so half the steps), and D-PSGD's 30 % higher. One minute.
question: {metric: loss}
seed: 0
seeds: 3
topology: {kind: ring, n: 20}
problem:
  kind: multinomial
  data: {kind: digits, normalise: columns, bias: true}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 1.0e-3}
algorithm: {kind: dproxsgt, eta: 0.1, batch: {size: 8, kind: epoch}}
schedule: {horizon: 1000}
stop: {samples: 150000}
record: {every: 50, step: 1.0, metrics: [loss, consensus, stationarity, nonzeros]}
variants:
  DProxSGT, 0.03: {algorithm: {kind: dproxsgt, eta: 0.03, batch: {size: 8, kind: epoch}}}
  DProxSGT, 0.1: {algorithm: {kind: dproxsgt, eta: 0.1, batch: {size: 8, kind: epoch}}}
  DProxSGT, 0.3: {algorithm: {kind: dproxsgt, eta: 0.3, batch: {size: 8, kind: epoch}}}
  DProxSGT, 1: {algorithm: {kind: dproxsgt, eta: 1.0, batch: {size: 8, kind: epoch}}}
  DProxSGT, 3: {algorithm: {kind: dproxsgt, eta: 3.0, batch: {size: 8, kind: epoch}}}
  all-reduce, 0.03: {algorithm: {kind: allreduce_sgd, eta: 0.03, batch: {size: 8, kind: epoch}}}
  all-reduce, 0.1: {algorithm: {kind: allreduce_sgd, eta: 0.1, batch: {size: 8, kind: epoch}}}
  all-reduce, 0.3: {algorithm: {kind: allreduce_sgd, eta: 0.3, batch: {size: 8, kind: epoch}}}
  all-reduce, 1: {algorithm: {kind: allreduce_sgd, eta: 1.0, batch: {size: 8, kind: epoch}}}
  all-reduce, 3: {algorithm: {kind: allreduce_sgd, eta: 3.0, batch: {size: 8, kind: epoch}}}
  D-PSGD, 0.03: {algorithm: {kind: decentralized_sgd, eta: 0.03, batch: {size: 8, kind: epoch}}}
  D-PSGD, 0.1: {algorithm: {kind: decentralized_sgd, eta: 0.1, batch: {size: 8, kind: epoch}}}
  D-PSGD, 0.3: {algorithm: {kind: decentralized_sgd, eta: 0.3, batch: {size: 8, kind: epoch}}}
  D-PSGD, 1: {algorithm: {kind: decentralized_sgd, eta: 1.0, batch: {size: 8, kind: epoch}}}
  D-PSGD, 3: {algorithm: {kind: decentralized_sgd, eta: 3.0, batch: {size: 8, kind: epoch}}}
  DEEPSTORM, 0.03: {algorithm: {kind: deepstorm, eta: 0.03, batch: {size: 8, kind: epoch}}}
  DEEPSTORM, 0.1: {algorithm: {kind: deepstorm, eta: 0.1, batch: {size: 8, kind: epoch}}}
  DEEPSTORM, 0.3: {algorithm: {kind: deepstorm, eta: 0.3, batch: {size: 8, kind: epoch}}}
  DEEPSTORM, 1: {algorithm: {kind: deepstorm, eta: 1.0, batch: {size: 8, kind: epoch}}}
  DEEPSTORM, 3: {algorithm: {kind: deepstorm, eta: 3.0, batch: {size: 8, kind: epoch}}}
short: {schedule.horizon: 10, record.every: 5, seeds: 1}
