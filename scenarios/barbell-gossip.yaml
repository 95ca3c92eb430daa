# yaml-language-server: $schema=../fedsim/schema.json
name: barbell-gossip
claim: >-
  On two cliques of 50 nodes joined by one edge, accelerated gossip with SDP rates reaches 1e-13 of its initial error
  after 5,000 communications. With uniform rates, the error stays above 1e-3. All parameters come from theory, without
  tuning.
seed: 0
topology: {file: barbell-2x50.yaml}
problem: {kind: consensus, dim: 1}
start: {kind: normal}
rates: {kind: uniform, scale: none}  # on average one exchange per unit of time in the whole graph
algorithm: {kind: accelerated_gossip}
schedule: {kind: poisson, horizon: 5000}
record: {every: 100, metrics: [consensus]}
seeds: 5
variants:
  uniform rates: {rates: {kind: uniform, scale: none}}
  SDP rates: {rates: {kind: sdp, scale: none}}
short: {schedule.horizon: 200, seeds: 1}
