# yaml-language-server: $schema=../../fedsim/schema.json
name: dadao-path-150
claim: >-
  On a path of 150 nodes, DADAO reaches a precision of 1e-4 with half the gradients and a three-hundredth of the
  communications of ADOM+ with multi-consensus. ADOM+ alone makes no progress with the same gradients, although a note
  asks for more rounds. The dual methods MSDA and Continuized send less, but Continuized needs 13 times as many (dual)
  gradients. (Nabli & Oyallon, JMLR 26(207), fig. 4, left; four minutes.) All methods have their parameters from theory,
  without tuning.
question: {to: distance=1e-4, cost: communications}
seed: 0
topology: {kind: path, n: 150}
problem: {kind: least_squares, data: {kind: dadao_regression, dim: 2}}
start: {kind: normal}
algorithm: {kind: dadao, nu: theorem4}
schedule: {horizon: 250}
record: {every: 5.0, metrics: [distance]}
stop: {distance: 1.0e-9}
variants:
  DADAO: {}
  Continuized: {algorithm.kind: continuized, schedule.horizon: 40, record.every: 1.0}
  MSDA: {algorithm.kind: msda, schedule.horizon: 120, record.every: 1}
  ADOM+ multi-consensus: {algorithm: {kind: adom_plus, multi_consensus: true}, schedule.horizon: 400}
  ADOM+: {algorithm: {kind: adom_plus}, schedule.horizon: 400}
short: {schedule.horizon: 2, record.every: 1}
