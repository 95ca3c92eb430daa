"""Random graphs are sampled again until they are connected."""

import networkx as nx
import pytest

from fedsim import InputError
from fedsim.topology.build import build

SPARSE = {"kind": "erdos_renyi", "n": 20, "p": 0.15}


def test_each_seed_gets_its_own_connected_graph():
    """A connected first graph stays, and the others are replaced by graphs that no other seed has."""
    graphs = [frozenset(map(tuple, build(SPARSE | {"attempts": 50}, seed=seed).edges.tolist())) for seed in range(10)]
    first = [nx.erdos_renyi_graph(20, 0.15, seed) for seed in range(10)]
    assert len(set(graphs)) == 10
    assert not all(map(nx.is_connected, first))
    for edges, graph in zip(graphs, first, strict=True):
        assert nx.is_connected(nx.Graph(list(edges)))
        assert (edges == set(graph.edges)) == nx.is_connected(graph)


@pytest.mark.parametrize(
    ("section", "message"),
    [
        (SPARSE | {"p": 0.01}, "Set topology.attempts"),
        (SPARSE | {"p": 0.001, "attempts": 3}, "All 3 attempts"),
        ({"kind": "ring", "n": 4, "attempts": 3}, "attempts"),
    ],
)
def test_attempts_are_bounded_and_need_a_random_graph(section, message):
    """The error of a disconnected graph names the key, which graphs without a seed do not have."""
    with pytest.raises(InputError, match=message):
        build(section)
