# yaml-language-server: $schema=../fedsim/schema.json
name: rankings
claim: >-
  Rankings alone minimise a function. A judge only names the best three of six points, and the method finds the
  judge's ideal point, (0.2, 0.9, 0.4, 0.7, 0.1), with errors of about 0.01.
topology: {kind: server, n: 1}
problem: {kind: ranking, function: "rankings.py:favourites", dim: 5}
algorithm:
  kind: zo_rank_sgd
  m: 6
  k: 3
  eta: {kind: inverse, from: 0.05, offset: 10}
  mu: {kind: inverse, from: 0.05, offset: 10}
schedule: {horizon: 400}
record: {every: 10, metrics: ["x.*"]}
short: {schedule.horizon: 20}
