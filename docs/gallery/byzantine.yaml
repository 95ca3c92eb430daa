name: one Byzantine node
claim: One of 60 nodes sends manipulated models. Without a defence, the error spreads from it through the graph.
topology: {kind: random_geometric, n: 60, radius: 0.22, seed: 3}
problem: {kind: logistic, l2: 0.05, data: {kind: breast_cancer, normalise: rows}, partition: {kind: iid}}
algorithm: {kind: decentralized_sgd, eta: 0.2, batch: {size: 4}}
schedule: {horizon: 240}
record: {every: 4}
seeds: 3
variants:
  D-SGD without attack: {}
  D-SGD:
    adversary: {nodes: [7], kind: ipm, strength: 8}
  ClippedGossip:
    adversary: {nodes: [7], kind: ipm, strength: 8}
    algorithm: {kind: clipped_gossip, eta: 0.2, radius: 0.2, batch: {size: 4}}
