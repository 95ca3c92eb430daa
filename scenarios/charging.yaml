# yaml-language-server: $schema=../fedsim/schema.json
name: charging
claim: >-
  Vehicles that only exchange prices with their neighbours find the cheapest plan within the limit of the grid. Tuned
  ADMM and NIDS reach a suboptimality of 1e-3, whereas decentralised gradient descent does not within 100 rounds.
topology: {kind: ring, n: 6}
problem: {kind: "charging.py:vehicles"}
baselines: [admm, nids, decentralized_sgd]
select: {to: suboptimality=1e-3, cost: communications, trials: 12}
schedule: {horizon: 100}
record: {every: 1}
short: {schedule.horizon: 8, select.trials: 2}
