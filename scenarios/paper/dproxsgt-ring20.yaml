# yaml-language-server: $schema=../../fedsim/schema.json
name: dproxsgt-ring20
claim: >-
  Softmax regression with l1 on label-sorted digits on a ring of twenty nodes, most of which have one class. With equal
  samples, DProxSGT is as close to a stationary point as all-reduce. D-PSGD is worse by an order of magnitude, and its
  nodes are a hundred times as far apart. Averaging fills zeros: the models before mixing (`nonzeros_half`) are sparser
  than those after it (`nonzeros_x`), and than their mean (`nonzeros`). A last proximal step (`final: prox`) restores
  the zeros. `fedsim plot FOLDER --metric consensus --metric nonzeros` shows the distances and the last of these counts.
  Half a minute. The methods have fixed values, and are not tuned.
seed: 0
seeds: 3
topology: {kind: ring, n: 20}
problem:
  kind: multinomial
  data: {kind: digits, normalise: columns, bias: true}
  partition: {kind: sorted}
  composite: {kind: l1, weight: 1.0e-3}
algorithm: {kind: dproxsgt, eta: 0.1, batch: {size: 8, kind: epoch}}
schedule: {horizon: 2000}
record: {every: 50, step: 1.0, metrics: [stationarity, loss, consensus, nonzeros]}
variants:
  DProxSGT: {}
  DProxSGT, final prox: {algorithm.final: prox}
  all-reduce: {algorithm: {kind: allreduce_sgd, eta: 0.1, batch: {size: 8, kind: epoch}}}
  D-PSGD: {algorithm: {kind: decentralized_sgd, eta: 0.1, batch: {size: 8, kind: epoch}}}
  DEEPSTORM: {algorithm: {kind: deepstorm, eta: 0.1, batch: {size: 8, kind: epoch}}, stop.samples: 299600}
short: {schedule.horizon: 20, record.every: 10, seeds: 1}
