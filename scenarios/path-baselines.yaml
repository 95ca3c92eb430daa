# yaml-language-server: $schema=../fedsim/schema.json
name: path-baselines
claim: >-
  On a path, DADAO needs fewer gradients and far fewer communications than ADOM+ with multi-consensus. Without it, ADOM+
  misses the level after 40,000 gradients. The dual methods MSDA and Continuized have better constants, but need dual
  gradients. (Nabli & Oyallon, JMLR 26(207), fig. 4, in a size that takes one minute.) All methods have their parameters
  from theory, without tuning.
question: {to: distance=1, cost: communications}
seed: 0
topology: {kind: path, n: 20}
problem:
  kind: least_squares
  data: {kind: dadao_regression}
algorithm: {kind: dadao}
schedule: {horizon: 200}
record: {every: 2.0}
variants:
  DADAO: {}
  ADOM+ multi-consensus: {algorithm: {kind: adom_plus, multi_consensus: true}}
  ADOM+: {algorithm: {kind: adom_plus}, schedule.horizon: 2000}
  MSDA: {algorithm.kind: msda, schedule.horizon: 60}
  Continuized: {algorithm.kind: continuized, schedule.horizon: 20, record.every: 0.5}
short: {schedule.horizon: 4}
