# yaml-language-server: $schema=../fedsim/schema.json
name: averaging
claim: >-
  On a ring of 32 nodes, accelerated gossip computes the average with far fewer communications than randomised gossip
  with the same rates and clocks. All methods have their parameters from theory, without tuning.
question: {to: consensus=1e-4, cost: communications}
seed: 0
topology: {kind: ring, n: 32}
problem: {kind: consensus, dim: 2}
start: {kind: problem}
rates: {kind: uniform, scale: none}
algorithm: {kind: randomised_gossip}
schedule: {horizon: 6000}
record: {every: 100, metrics: [consensus]}
seeds: 3
variants:
  randomised: {}
  accelerated: {algorithm.kind: accelerated_gossip}
short: {schedule.horizon: 300, seeds: 1}
