# yaml-language-server: $schema=../../fedsim/schema.json
name: dadao-stars
claim: >-
  Stars of 10 to 1,000 nodes. Per gradient, DADAO's error decreases at about 1/14 of the rate of MSDA per dual
  gradient, for every size. Per communication, it decreases at sqrt(n)/14 of MSDA's rate, so DADAO communicates less
  from about 200 nodes on. (Nabli & Oyallon, JMLR 26(207), fig. 5; 15 seconds.) All methods have their parameters from
  theory, without tuning.
question: {to: distance=1e-7, cost: communications}
seed: 0
topology: {kind: star, n: 10}
problem: {kind: least_squares, data: {kind: dadao_regression, dim: 2}}
start: {kind: normal}
algorithm: {kind: dadao, nu: theorem4}
schedule: {horizon: 320}
record: {every: 2.0, metrics: [distance]}
stop: {distance: 1.0e-7}
variants:
  DADAO, 10: {}
  DADAO, 70: {topology.n: 70}
  DADAO, 300: {topology.n: 300}
  DADAO, 1000: {topology.n: 1000}
  MSDA, 10: {algorithm.kind: msda, record.every: 1}
  MSDA, 70: {algorithm.kind: msda, record.every: 1, topology.n: 70}
  MSDA, 300: {algorithm.kind: msda, record.every: 1, topology.n: 300}
  MSDA, 1000: {algorithm.kind: msda, record.every: 1, topology.n: 1000}
short: {schedule.horizon: 2, record.every: 1}
