name: four graphs
claim: The same method and problem on four graphs with 36 nodes.
topology: {kind: ring, n: 36}
problem: {kind: quadratic, dim: 5}
start: {kind: normal, scale: 3}
algorithm: {kind: gradient_tracking, eta: 0.01}
schedule: {horizon: 150}
variants:
  ring: {}
  grid: {topology: {kind: grid, rows: 6, columns: 6}}
  geometric: {topology: {kind: random_geometric, n: 36, radius: 0.3, seed: 2}}
  star: {topology: {kind: star, n: 36}}
