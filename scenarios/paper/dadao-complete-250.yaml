# yaml-language-server: $schema=../../fedsim/schema.json
name: dadao-complete-250
claim: >-
  On a complete graph of 250 nodes, DADAO and ADOM+ need about as many gradients to 1e-9, and DADAO 190 times fewer
  communications. ADOM+ is the same with and without multi-consensus. The dual methods have better constants. (Nabli &
  Oyallon, JMLR 26(207), fig. 4, right; 15 seconds.) All methods have their parameters from theory, without tuning.
question: {to: distance=1e-9, cost: communications}
seed: 0
topology: {kind: complete, n: 250}
problem: {kind: least_squares, data: {kind: dadao_regression, dim: 2}}
start: {kind: normal}
algorithm: {kind: dadao, nu: theorem4}
schedule: {horizon: 350}
record: {every: 5.0, metrics: [distance]}
stop: {distance: 1.0e-9}
variants:
  DADAO: {}
  Continuized: {algorithm.kind: continuized, schedule.horizon: 60, record.every: 1.0}
  MSDA: {algorithm.kind: msda, schedule.horizon: 120, record.every: 1}
  ADOM+ multi-consensus: {algorithm: {kind: adom_plus, multi_consensus: true}, schedule.horizon: 400}
  ADOM+: {algorithm: {kind: adom_plus}, schedule.horizon: 400}
short: {schedule.horizon: 2, record.every: 1}
