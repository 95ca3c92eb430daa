# A first scenario. Check it with `fedsim check FILE`,
# and run it with `fedsim run FILE`.
name: first
claim: EXTRA reaches the optimum, whereas D-SGD stops at a distance from it.

# Ten nodes in a ring. `fedsim list topology` shows other graphs.
# `file: my-graph.csv` reads your own.
topology: {kind: ring, n: 10}

# Logistic regression. Each node has a part of the records, with its own mix of
# classes. Your own table is
# `data: {file: my-table.csv, label: name-of-a-column}`.
problem:
  kind: logistic
  l2: 0.1
  data: {kind: breast_cancer, normalise: rows}
  partition: {kind: dirichlet, alpha: 0.3}

# The method. `fedsim list algorithm` shows all of them.
algorithm: {kind: extra}

# 200 rounds, with an observation in every fifth. The loss reads all records, so
# it is only computed in every twentieth.
schedule: {horizon: 200}
record: {every: 5, intervals: {loss: 20}}

# Each variant changes some settings. All variants share the graph, the data and
# the random numbers.
variants:
  EXTRA: {}
  D-SGD: {algorithm: {kind: decentralized_sgd, eta: 0.2}}

# The quick version for `fedsim run FILE --short`.
short: {schedule.horizon: 20}
