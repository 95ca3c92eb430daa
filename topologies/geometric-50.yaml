description: "50 points in the unit square, joined within 0.28: a wireless network with bottlenecks"
source: "networkx random_geometric_graph(50, 0.28, seed=0); in theory, SDP rates need 62 % fewer communications than uniform ones"
kind: random_geometric
n: 50
radius: 0.28
seed: 0
