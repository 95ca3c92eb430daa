# yaml-language-server: $schema=../fedsim/schema.json
# Run it with: mpirun -n 4 fedsim run scenarios/live-stragglers.yaml
# This takes about a minute. It needs several processes, because it slows down rank 1.
name: live-stragglers
claim: >-
  If one of four processes is five times slower, synchronous gradient tracking takes about four times as long to the
  same precision. On real clocks, DADAO and asy_sonata, which has mailboxes, take less than twice as long, and then
  about tie with it. DADAO mostly pays for its rule for unequal speeds, without which a still slower process could make
  it diverge. Without a slow process, gradient tracking is faster. Observations are rare on purpose, because they stop
  the clocks. The methods have fixed values, and are not tuned.
question: {to: distance=1e-6, cost: seconds}
topology: {kind: ring, n: 8, order: given}
problem:
  kind: ridge
  l2: 1.0
  data: {kind: synthetic_regression, samples: 40, dim: 10, seed: 4}
algorithm: {kind: dadao}
schedule: {kind: live, horizon: 400}
record: {every: 20, metrics: [distance, consensus]}
stop: {distance: 1.0e-6}
engine: {gradient_seconds: 0.005}
variants:
  DADAO live: {}
  DADAO live, one rank 5 times slower: {engine.slow: {1: 5}}
  asy_sonata live: {algorithm: {kind: asy_sonata, eta: 0.3}}
  asy_sonata live, one rank 5 times slower: {algorithm: {kind: asy_sonata, eta: 0.3}, engine.slow: {1: 5}}
  gradient tracking:
    {algorithm: {kind: gradient_tracking, eta: 0.1}, schedule: {kind: rounds, horizon: 3000}, record.every: 10}
  gradient tracking, one rank 5 times slower:
    algorithm: {kind: gradient_tracking, eta: 0.1}
    schedule: {kind: rounds, horizon: 3000}
    record.every: 10
    engine.slow: {1: 5}
short: {schedule.horizon: 20, engine.gradient_seconds: 0.0005, engine.slow: null}
