# yaml-language-server: $schema=../fedsim/schema.json
name: complete-baselines
claim: >-
  On a complete graph, DADAO and ADOM+ need about as many gradients. DADAO needs far fewer communications, because ADOM+
  activates every edge in every round. The dual methods MSDA and Continuized need dual gradients, and Continuized sends
  least. The level 1 is the lowest power of ten that all four reach. (Nabli & Oyallon, JMLR 26(207), fig. 4, in a size
  that takes one minute.) All methods have their parameters from theory, without tuning.
question: {to: distance=1, cost: communications}
seed: 0
topology: {kind: complete, n: 20}
problem:
  kind: least_squares
  data: {kind: dadao_regression}
algorithm: {kind: dadao}
schedule: {horizon: 200}
record: {every: 2.0}
variants:
  DADAO: {}
  ADOM+: {algorithm: {kind: adom_plus}}
  MSDA: {algorithm.kind: msda, schedule.horizon: 60}
  Continuized: {algorithm.kind: continuized, schedule.horizon: 20, record.every: 0.5}
short: {schedule.horizon: 4}
