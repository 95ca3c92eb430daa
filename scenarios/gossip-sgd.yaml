# yaml-language-server: $schema=../fedsim/schema.json
name: gossip-sgd
claim: >-
  With stochastic gradients on a ring, A2CiD2 keeps the nodes closer together than asynchronous gossip SGD with the
  same step size, minibatches and number of communications.
question: {metric: consensus}
seed: 0
topology: {kind: ring, n: 24}
problem:
  kind: logistic
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
  l2: 0.01
rates: {kind: uniform, scale: none}  # a slow network: on average one exchange per unit of time in the whole ring
algorithm: {kind: gossip_sgd, step: 0.02, batch: {size: 4}}
schedule: {horizon: 400}
record: {every: 4}
seeds: 3
variants:
  gossip SGD: {}
  A2CiD2: {algorithm: {kind: a2cid2, step: 0.02, batch: {size: 4}}}
short: {schedule.horizon: 8, seeds: 1}
