# yaml-language-server: $schema=../fedsim/schema.json
name: particles
claim: >-
  Particles find the global minimum of Rastrigin's function, with a server and over a graph, whereas gradient descent
  ends in a local minimum. In 4 dimensions, the function has 14,641 local minima, and the second best has the value 1.
topology: {kind: server, n: 256}
problem: {kind: test_function, function: rastrigin, dim: 4, shift: 0, rotate: false}
algorithm: {kind: cbo, alpha: 30, dt: 0.02, sigma: 4.5}
schedule: {horizon: 600}
record: {every: 50, metrics: [loss, consensus]}
variants:
  particles with a server: {}
  particles over a graph: {topology: {kind: exponential, n: 256}, algorithm.graph: true}
  gradient descent: {topology.n: 1, algorithm: {kind: allreduce_sgd, eta: 2.0e-5}}
short: {schedule.horizon: 10, record.every: 5}
