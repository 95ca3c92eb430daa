# yaml-language-server: $schema=../fedsim/schema.json
name: diloco
claim: >-
  Four workers train a small transformer on Python's help texts for 500 steps. Rounds of 10, 100 and 500 local steps of
  AdamW end at a test loss of about 2.45, 2.45 and 2.55. All-reduce ends at about 2.35, but communicates 10, 100 and 500
  times as often. The texts, and so the figures, differ a little between versions of Python. The methods have fixed
  values, and are not tuned.
seed: 0
topology: {kind: server, n: 4}
problem:
  kind: module
  model: transformer
  data: {kind: python_docs, sequence: 32, held_out: 0.02}
  partition: {kind: iid}
  weights: uniform
  dtype: float32
algorithm: {kind: diloco, local_steps: 10, batch: {size: 4}, optimiser: {kind: adamw, step: 0.002}}
schedule: {horizon: 50}
record: {metrics: [test_loss]}
variants:
  H = 10: {}
  H = 100: {algorithm.local_steps: 100, schedule.horizon: 5}
  H = 500: {algorithm.local_steps: 500, schedule.horizon: 1}
  all-reduce:
    algorithm: {kind: diloco, local_steps: 1, batch: {size: 4}, optimiser: {kind: sgd, step: 1}, server: {kind: adam, step: 0.002}}
    schedule.horizon: 500
    record.every: 50
short: {schedule.horizon: 1, algorithm.local_steps: 2}
