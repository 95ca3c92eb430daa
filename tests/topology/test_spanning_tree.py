"""`topology.spanning_tree` keeps a tree of shortest paths, however the graph is given."""

import networkx as nx
import pytest

from fedsim.errors import InputError
from fedsim.results.saved_scenarios import with_rules_of
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study
from fedsim.topology.build import build
from fedsim.topology.topology import Topology


@pytest.mark.parametrize("section", [{"kind": "grid", "rows": 3, "columns": 5}, {"file": "geometric-50"}])
def test_the_tree_keeps_the_distances_from_a_central_node(section):
    """It has only edges of the graph, and is at most one edge deeper than the graph's radius in these cases."""
    graph, tree = build(section).graph, build(section | {"spanning_tree": True}).graph
    assert nx.is_tree(tree)
    assert set(tree.edges) <= set(graph.edges)
    roots = [node for node in graph if nx.shortest_path_length(tree, node) == nx.shortest_path_length(graph, node)]
    assert min(nx.eccentricity(graph, root) for root in roots) <= nx.radius(graph) + 1


def test_the_edges_of_the_tree_keep_their_costs(tmp_path):
    """The graph is a star around c with one further edge."""
    (tmp_path / "graph.txt").write_text("a b 9\na c 2\nb c 3\nc d 5\nc e 7\n")
    tree = build({"file": "graph.txt", "spanning_tree": True}, tmp_path)
    costs = {"".join(sorted(map(tree.label, edge))): cost for edge, cost in zip(tree.edges, tree.costs, strict=True)}
    assert costs == {"ac": 2, "bc": 3, "cd": 5, "ce": 7}


@pytest.mark.parametrize("section", [{"kind": "server", "n": 4}, {"kind": "ring", "n": 4, "directed": True}])
def test_only_undirected_graphs_have_a_spanning_tree(section):
    """A server has no edges, and a directed tree is not connected."""
    with pytest.raises(InputError, match=r"spanning_tree: .* is not an undirected graph"):
        build(section | {"spanning_tree": True})


def test_the_tree_has_the_radius_of_the_graph():
    """On a square grid, the middle of a longest shortest path may be a corner."""
    small_worlds = [nx.connected_watts_strogatz_graph(30, 4, 0.2, seed=seed) for seed in range(5)]
    for graph in nx.grid_2d_graph(7, 7), *small_worlds:
        assert nx.radius(Topology.from_networkx(graph).spanning_tree().graph) == nx.radius(graph)


@pytest.mark.parametrize("costs", [(2, 7), (7, 2)])
def test_a_node_takes_its_cheapest_edge_towards_the_centre(costs):
    """Node 5 reaches the centre 2 through node 3 or 4."""
    edges = [(0, 1), (1, 2), (2, 3), (2, 4), (3, 5), (4, 5)]
    assert Topology.from_edges("kite", 6, edges, costs=[1, 1, 1, 1, *costs]).spanning_tree().costs.sum() == 6


@pytest.mark.slow
def test_a_run_of_an_earlier_version_keeps_its_tree():
    """Version 0.7.0 gave this grid a longest path of 27 edges. A new run of the same study has 19."""
    topology = {"kind": "grid_2d_graph", "m": 10, "n": 10, "spanning_tree": True}
    sections = {"problem": {"kind": "consensus"}, "algorithm": {"kind": "nids"}, "schedule": {"horizon": 1}}
    (new,) = load_study({"topology": topology, **sections}).runs
    shared = {}
    old = with_rules_of(new, {"versions": {}, "kept_rules": ["tree_from_guess"]})
    trees = [prepare(run, shared).topology.graph for run in (old, new)]
    assert list(map(nx.diameter, trees)) == [27, 19]
