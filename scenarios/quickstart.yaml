# yaml-language-server: $schema=../fedsim/schema.json
name: quickstart
claim: >-
  DADAO, an asynchronous method, trains a logistic regression on a geometric graph of 50 nodes. SDP-optimal gossip rates
  reach the same precision as uniform rates with far fewer communications (59 % fewer to 1e-10), and with a few per cent
  more gradients.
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
  SDP rates: {rates.kind: sdp}
short: {stop.distance: 0.01, seeds: 1}
