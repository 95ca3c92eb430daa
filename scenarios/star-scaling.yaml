# yaml-language-server: $schema=../fedsim/schema.json
name: star-scaling
claim: >-
  On stars of 10, 40 and 160 nodes, DADAO's gradients per node and communications per node to a given precision hardly
  grow with the star, because sqrt(2 chi1 chi2) = n - 1 exchanges per unit of time are enough. (Nabli & Oyallon, JMLR
  26(207), fig. 5.) Both rise by less than half, while the star grows 16 times. `fedsim compare FOLDER --columns
  communications_per_node` shows the communications.
question: {to: distance=1e-2, cost: gradients_per_node}
seed: 0
topology: {kind: star, n: 10}
problem:
  kind: least_squares
  data: {kind: dadao_regression}
algorithm: {kind: dadao}
schedule: {horizon: 200}
record: {every: 2.0}
variants:
  10 nodes: {topology.n: 10}
  40 nodes: {topology.n: 40}
  160 nodes: {topology.n: 160}
short: {schedule.horizon: 4}
