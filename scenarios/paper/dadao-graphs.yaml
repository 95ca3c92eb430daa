# yaml-language-server: $schema=../../fedsim/schema.json
name: dadao-graphs
claim: >-
  The number of gradients that DADAO needs hardly depends on the graph (linear regression, 20 nodes, data generated as
  by the authors). SDP rates save as many communications as the theory predicts: 11 % on a 4 x 5 grid, and 80 % on a
  barbell graph. (Nabli & Oyallon, JMLR 26(207), section 5; one minute.)
question: {to: distance=1e-6, cost: communications}
seed: 0
seeds: 20
data_seed: 0
topology: {kind: star, n: 20}
problem: {kind: least_squares, data: {kind: dadao_regression}}
start: {kind: normal}
algorithm: {kind: dadao, nu: theorem4}
schedule: {horizon: 320}
record: {every: 1.0, metrics: [distance], output: lazy}
variants:
  star: {}
  path: {topology.kind: path, topology.n: 20}
  grid, uniform: {topology: {kind: grid, rows: 4, columns: 5}}
  grid, SDP: {topology: {kind: grid, rows: 4, columns: 5}, rates: {kind: sdp}}
  barbell, uniform: {topology: {kind: barbell, clique: 10}}
  barbell, SDP: {topology: {kind: barbell, clique: 10}, rates: {kind: sdp}}
short: {schedule.horizon: 4, seeds: 1}
