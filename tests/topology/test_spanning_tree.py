"""`topology.spanning_tree` keeps a tree of shortest paths, however the graph is given."""

import networkx as nx
import pytest

from fedsim.errors import InputError
from fedsim.topology.build import build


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
