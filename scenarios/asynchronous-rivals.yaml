# yaml-language-server: $schema=../fedsim/schema.json
name: asynchronous-rivals
claim: >-
  With unequal speeds, a latency of one gradient and 30 % lost messages, DADAO and ASY-SONATA approach the minimiser,
  whereas SWIFT stays in a neighbourhood of it. ASY-SONATA needs a third of DADAO's time. The methods have fixed values,
  and are not tuned.
question: {to: distance=1e-6, cost: cluster_seconds}
topology: {kind: exponential, n: 8}
problem: {kind: quadratic, dim: 10, condition: 10}
cluster:
  compute: {gradient_seconds: 0.1, speed: {lognormal: 0.5}}
  links: {upload: 100, latency: 0.1}
  loss: 0.3
algorithm: {kind: asy_sonata, eta: 0.3}
schedule: {horizon: 600}
record: {every: 10}
seeds: 3
variants:
  ASY-SONATA: {}
  SWIFT: {algorithm: {kind: swift, eta: 0.02}}
  DADAO: {algorithm: {kind: dadao}}
short: {schedule.horizon: 10, seeds: 1}
