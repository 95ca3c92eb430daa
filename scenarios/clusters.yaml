# yaml-language-server: $schema=../fedsim/schema.json
name: clusters
claim: >-
  Which method is fastest depends on the cluster. In a rack, all four methods reach 80 % test accuracy in 1.3 to 1.5 s.
  On phones, A2CiD2 needs 1.6 s, FedAvg 2.7 s, gradient tracking 10 s and DADAO 12 s. Between sites, they need 1, 3, 11 and
  22 s. The accuracy is that of the mean model, which A2CiD2 reaches with few exchanges. It keeps its published step on
  purpose, although a note says that it favours the fast phones. The methods have fixed values, and are not tuned.
seed: 0
topology: {kind: torus, rows: 4, columns: 5}
problem:
  kind: multinomial
  data: {kind: digits, normalise: rows, held_out: 0.2}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 10}
  l2: 0.01
  weights: uniform
cluster: {compute: {gradient_seconds: 0.02}}
schedule: {horizon: 400}
stop: {test_accuracy: 0.8}
record: {every: 1, metrics: [test_accuracy]}
algorithm: {kind: gradient_tracking, eta: 1.0}
variants: # four methods on four clusters; each synchronous method is simulated once, and timed on all clusters
  "rack: gradient tracking": {cluster.file: rack}
  "rack: FedAvg": {cluster.file: rack, topology: {kind: server, n: 20}, schedule.horizon: 80, algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
  "rack: A2CiD2": {cluster.file: rack, algorithm: {kind: a2cid2, step: 1.0}}
  "rack: DADAO": {cluster.file: rack, algorithm: {kind: dadao}}
  "backbone: gradient tracking": {cluster.file: backbone}
  "backbone: FedAvg": {cluster.file: backbone, topology: {kind: server, n: 20}, schedule.horizon: 80, algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
  "backbone: A2CiD2": {cluster.file: backbone, algorithm: {kind: a2cid2, step: 1.0}}
  "backbone: DADAO": {cluster.file: backbone, algorithm: {kind: dadao}}
  "sites: gradient tracking": {cluster.file: sites}
  "sites: FedAvg": {cluster.file: sites, topology: {kind: server, n: 20}, schedule.horizon: 80, algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
  "sites: A2CiD2": {cluster.file: sites, schedule.horizon: 1000, algorithm: {kind: a2cid2, step: 1.0}}
  "sites: DADAO": {cluster.file: sites, schedule.horizon: 1000, algorithm: {kind: dadao}}
  "phones: gradient tracking": {cluster.file: phones}
  "phones: FedAvg": {cluster.file: phones, topology: {kind: server, n: 20}, schedule.horizon: 80, algorithm: {kind: fedavg, local_steps: 5, optimiser: {kind: sgd, step: 1.0}}}
  "phones: A2CiD2": {cluster.file: phones, schedule.horizon: 1000, algorithm: {kind: a2cid2, step: 1.0, equalise_speeds: false}}
  "phones: DADAO": {cluster.file: phones, schedule.horizon: 1000, algorithm: {kind: dadao}}
short: {schedule.horizon: 4, record.every: 2}
