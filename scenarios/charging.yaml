# yaml-language-server: $schema=../fedsim/schema.json
name: charging
claim: >-
  Vehicles that only exchange prices with their neighbours find the cheapest plan within the limit of the grid. Without
  tuning, relaxed ADMM reaches a suboptimality of 1e-3, like tuned ADMM and NIDS. Tuned decentralised gradient descent
  does not within 100 rounds.
topology: {kind: ring, n: 6}
problem: {kind: "charging.py:vehicles"}
algorithm: {kind: relaxed_admm, relaxation: 0.75}  # The default is written out, so that it is not tuned.
baselines: [admm, nids, decentralized_sgd]
select: {to: suboptimality=1e-3, cost: communications, trials: 12}
schedule: {horizon: 100}
record: {every: 1}
short: {schedule.horizon: 8, select.trials: 2}
