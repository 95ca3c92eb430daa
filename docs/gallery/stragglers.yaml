name: slow machines
claim: Asynchronous gossip does not wait for slow machines. With the same untuned step size, it gets close sooner than D-SGD.
topology: {kind: grid, rows: 5, columns: 6}
problem:
  kind: logistic
  l2: 0.05
  data: {kind: breast_cancer, normalise: rows}
  partition: {kind: dirichlet, alpha: 0.5, min_size: 2}
cluster:
  compute: {gradient_seconds: 0.1, speed: {lognormal: 0.8}}
  links: {upload: 100, latency: 0.002}
algorithm: {kind: decentralized_sgd, eta: 0.1, batch: {size: 4}}
schedule: {horizon: 2000}
stop: {cluster_seconds: 100}
record: {every: 5}
seeds: 3
variants:
  D-SGD: {}
  asynchronous SGD:
    algorithm: {kind: gossip_sgd, step: 0.1, batch: {size: 4}}
