# yaml-language-server: $schema=../fedsim/schema.json
name: accelerated-mixing
claim: >-
  Accelerated mixing helps gradient tracking, and harms NIDS and EXTRA. For a sparse logistic regression on a geometric
  graph of 50 nodes, tuned DProxSGT needs 39,000 communications in place of 86,000, and a ninth of the gradients. NIDS
  with plain mixing still needs the fewest communications: 19,000, and 26,000 with acceleration. (Half a minute.)
topology: {file: geometric-50}
mixing: {chebyshev: auto}
problem:
  kind: logistic
  l2: 0.1
  composite: {kind: l1, weight: 0.02}
  data: {kind: breast_cancer, normalise: columns}
baselines: [dproxsgt, nids, extra]  # each with and without acceleration
schedule: {horizon: 1000}
record: {every: 5, metrics: [distance]}
select: {to: distance=1e-8, cost: communications}
short: {schedule.horizon: 10, select.to: distance=1, select.trials: 2}
