# yaml-language-server: $schema=../fedsim/schema.json
name: tuning-svm
claim: >-
  Five clinics tune one support vector machine without showing their patients' data. With 40 function values from each
  clinic, the common loss decreases from 0.21 (the library's defaults) to 0.13. The best cell of an 11 x 13 grid has
  0.125, for 143 values from each. With two parameters, finite differences are as good as FZooS. Half a minute. The
  methods have fixed values, and are not tuned.
topology: {kind: server, n: 5}
problem:
  kind: function
  function: "tuning_svm.py:validation_loss"
  dim: 2
  lower: [-2, -5] # log10 of C and gamma
  upper: [3, 1]
  start: [0, -1.5] # close to the defaults of the library
  failures: {retries: 1}
algorithm:
  kind: fzoos
  local_steps: 3
  active: 0
  initial: 6
  server_active: 3
  features: 200
  radius: 0.05
  gamma: 1
  optimiser: {kind: adam, step: 0.05}
schedule: {horizon: 50}
stop: {queries: 200}
record: {metrics: [loss, "x.*"]}
variants:
  FZooS: {}
  FedZO:
    algorithm:
      kind: fedzo
      local_steps: 3
      estimator: {kind: coordinate, directions: 2, smoothing: 0.05}
      optimiser: {kind: adam, step: 0.05}
short: {schedule.horizon: 1, stop: null}
