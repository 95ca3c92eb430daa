# yaml-language-server: $schema=../fedsim/schema.json
name: dproxsgt-characters
claim: >-
  A small transformer learns Python's help texts character by character. The topics are sorted over a ring of eight
  nodes (step size 0.5, batches of 4, clipping at 1). Texts differ less than digits do, so tracking does not improve
  the loss: all four methods go from 4.9 to 2.5 nats per character in 300 steps. D-PSGD sends half of the bytes of
  DProxSGT. With the largest 10 % of the coordinates, an eighth of the bytes is enough, and the run is stable although
  notes recommend smaller gammas. `fedsim compare FOLDER --at round=300` shows the squared distance between the nodes:
  twice that of DProxSGT for D-PSGD, and about 70 times with compression. Two minutes. The methods have fixed values,
  and are not tuned.
question: {metric: test_loss}
seed: 0
seeds: 3
topology: {kind: ring, n: 8}
problem:
  kind: module
  seed: 0  # All runs start from these weights.
  model: transformer
  data: {kind: python_docs, sequence: 32, held_out: 0.02}
  partition: {kind: sorted}
  dtype: float32
start: {kind: problem}
algorithm: {kind: dproxsgt, eta: 0.5, batch: {size: 4, kind: epoch}, clip: 1}
schedule: {horizon: 300}
record: {every: 50, metrics: [test_loss, test_accuracy, node_test_loss, consensus]}
variants:
  DProxSGT: {}
  CDProxSGT, top 10 %:
    algorithm:
      {kind: cdproxsgt, eta: 0.5, batch: {size: 4, kind: epoch}, clip: 1, compress: {kind: top_k, ratio: 0.1}, gamma_x: 0.5, gamma_y: 0.5}
  all-reduce: {algorithm: {kind: allreduce_sgd, eta: 0.5, batch: {size: 4, kind: epoch}, clip: 1}}
  D-PSGD: {algorithm: {kind: decentralized_sgd, eta: 0.5, batch: {size: 4, kind: epoch}, clip: 1}}
short: {schedule.horizon: 3, record.every: 3, seeds: 1}
