# yaml-language-server: $schema=../fedsim/schema.json
name: imperfect-channels
claim: >-
  With tuned values, no method withstands all three faults of a channel. On a perfect one, all but decentralised SGD
  reach a squared distance below 1e-16 in 400 rounds. Decentralised SGD ends between 1e-3 and 3e-3 on every channel,
  which is the best result under noise and under losses. Under random delays, only Push-DIGing does better (4e-11), but
  under losses its weights vanish, and it makes no progress. DProxSGT ends at 0.09 under losses and 0.15 under random
  delays, since some messages of its tracker count twice and others never. CDProxSGT ends at 0.06 under noise and 0.15
  under losses, since noise and losses stay in its copies for ever. Its tuning then nearly switches the gossip of the
  tracker off. All methods get the same rounds and one stored tuning on purpose, although notes ask for more.
  (One minute.)
topology: {kind: ring, n: 8}
problem:
  kind: logistic
  l2: 0.05
  data: {kind: breast_cancer, normalise: columns}
  partition: {kind: sorted}
report:
  channel:
    perfect: {noise: 0}
    noise of 0.001: {noise: 0.001}
    10 % lost: {drop: 0.1}
    0 to 3 rounds late: {delay: {max: 3}}
select: {metric: distance, seeds: [100, 101], trials: 32}
schedule: {horizon: 400}
record: {every: 10, metrics: [distance]}
seeds: 3
short: {schedule.horizon: 10, seeds: 1}
baselines:
  # These values only hold for this task. To tune again, which takes about 15 minutes, add this to the command:
  # "baselines=[dproxsgt, cdproxsgt, decentralized_sgd, extra, push_diging]"
  tuned:
    - report: {channel: {noise: 0}}
      values:
        dproxsgt: {algorithm.eta: 1.19, algorithm.order: atc}
        cdproxsgt: {algorithm.eta: 0.845, algorithm.gamma_x: 0.583, algorithm.gamma_y: 1.0}
        decentralized_sgd: {algorithm.eta: 0.115, algorithm.order: step_first}
        extra: {algorithm.eta: 1.14}
        push_diging: {algorithm.eta: 1.09}
      unsettled: [cdproxsgt]
    - report: {channel: {noise: 0.001}}
      values:
        dproxsgt: {algorithm.eta: 0.0483, algorithm.order: semi_atc}
        cdproxsgt: {algorithm.eta: 0.0491, algorithm.gamma_x: 0.048, algorithm.gamma_y: 0.00267}
        decentralized_sgd: {algorithm.eta: 0.115, algorithm.order: step_first}
        extra: {algorithm.eta: 1.3}
        push_diging: {algorithm.eta: 0.0483}
    - report: {channel: {drop: 0.1}}
      values:
        dproxsgt: {algorithm.eta: 0.143, algorithm.order: atc}
        cdproxsgt: {algorithm.eta: 0.0817, algorithm.gamma_x: 0.0272, algorithm.gamma_y: 5.96e-06}
        decentralized_sgd: {algorithm.eta: 0.12, algorithm.order: step_first}
        extra: {algorithm.eta: 1.14}
        push_diging: {algorithm.eta: 1.04e-12}
    - report: {channel: {delay: {max: 3}}}
      values:
        dproxsgt: {algorithm.eta: 0.0357, algorithm.order: atc}
        cdproxsgt: {algorithm.eta: 0.205, algorithm.gamma_x: 1.0, algorithm.gamma_y: 0.00117}
        decentralized_sgd: {algorithm.eta: 0.177, algorithm.order: step_first}
        extra: {algorithm.eta: 1.76}
        push_diging: {algorithm.eta: 0.92}
      unsettled: [cdproxsgt]
  task: x526c5c9172
