# yaml-language-server: $schema=../../fedsim/schema.json
name: cdproxsgt-digits
claim: >-
  A small network on label-sorted digits on a ring of five nodes (step size 0.05, batches of 8, gamma 0.5). With equal
  samples, the loss of CDProxSGT differs by at most 1 % from that of the uncompressed method. It sends a third (top 30 %
  of each tensor), a ninth (top 10 %), an eighth (scaled QSGD) and a sixtieth (signs) of the bytes. CHOCO-SGD, which has
  no tracking, sends half as much, and its loss is about 5 % higher (on Fashion-MNIST, it is far worse). BEER with the
  same batches equals CDProxSGT. One minute. The methods have fixed values, and are not tuned.
question: {metric: loss}
seed: 0
seeds: 3
topology: {kind: ring, n: 5}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  data: {kind: digits, normalise: columns, held_out: 0.2}
  partition: {kind: sorted}
  hidden: [32]
  initial: uniform
start: {kind: problem}
algorithm: {kind: cdproxsgt, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}
schedule: {horizon: 600}
record: {every: 20, step: 1.0, metrics: [test_loss, loss, test_accuracy, consensus, stationarity]}
variants:
  uncompressed: {algorithm: {kind: dproxsgt, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10}}
  top 30 %: {algorithm.compress: {kind: top_k, ratio: 0.3, scope: tensor}}
  top 10 %: {algorithm.compress: {kind: top_k, ratio: 0.1}}
  QSGD 64, scaled: {algorithm.compress: {kind: qsgd, levels: 64, scaled: true}}
  sign: {algorithm.compress: {kind: sign, scope: tensor}}
  CHOCO, top 30 %:
    algorithm:
      {kind: choco_sgd, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10, compress: {kind: top_k, ratio: 0.3, scope: tensor}}
  BEER, top 30 %:
    algorithm:
      {kind: beer, eta: 0.05, batch: {size: 8, kind: epoch}, clip: 10, compress: {kind: top_k, ratio: 0.3, scope: tensor}}
short: {schedule.horizon: 10, record.every: 5, seeds: 1}
