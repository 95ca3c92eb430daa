# yaml-language-server: $schema=../../fedsim/schema.json
name: fzoos-attack
claim: >-
  Black-box attacks on the digit models of ten clients. After 2,230 function values, the perturbation of FZooS deceives
  all of them; that of FedZO needs about 6,300 (medians over five images). FedZO sends a twentieth of the bytes. Three
  minutes. The methods have fixed values, whereas `suite/attack` tunes them.
question: {to: success=1, cost: queries}
seed: 0
seeds: 5
data_seed: each
topology: {kind: server, n: 10}
problem: {kind: attack, epsilon: 0.25, data: {kind: digits}, partition: {kind: shards, shards: 7, seed: 0}}
start: {kind: problem}
algorithm: {kind: fzoos}
schedule: {horizon: 10}
record: {metrics: [loss, success]}
variants:
  FZooS: {algorithm.features: 2000}
  FZooS, gamma 1: {algorithm.features: 2000, algorithm.gamma: 1.0}
  FedZO: {algorithm.kind: fedzo}
  FedProx: {algorithm.kind: fedprox_zo}
  SCAFFOLD-I: {algorithm.kind: scaffold_zo, algorithm.option: 1}
  SCAFFOLD-II: {algorithm.kind: scaffold_zo}
short: {schedule.horizon: 2, seeds: 1, algorithm.local_steps: 2}
