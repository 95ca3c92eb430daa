# yaml-language-server: $schema=../fedsim/schema.json
name: quickstart
claim: >-
  DADAO, an asynchronous method, trains a logistic regression on a geometric graph of 50 nodes. SDP-optimal gossip
  rates reach a squared distance of 1e-10 with 60 % fewer communications than uniform rates, and with 35 % fewer than
  rates from the degrees, which need no solver. They take 5 % and 6 % more gradients. All parameters come from theory,
  without tuning.
seed: 0
topology: {file: geometric-50.yaml}
problem:
  kind: logistic
  data: {kind: breast_cancer, normalise: rows}
  partition: {kind: dirichlet, alpha: 0.3, min_size: 1, seed: 2}
  l2: 0.05
algorithm: {kind: dadao}
schedule: {kind: poisson, horizon: 300}
stop: {distance: 1.0e-10}
record: {every: 1.0}
seeds: 3
variants:
  uniform rates: {rates.kind: uniform}
  degree rates: {rates.kind: degree}
  SDP rates: {rates.kind: sdp}
short: {stop.distance: 0.01, seeds: 1}
