"""Rings and trees that are designed for a network."""

from itertools import combinations, permutations

import networkx as nx
import numpy as np
import pytest

from fedsim.errors import InputError
from fedsim.topology.build import build


def sites(folder, n, seed):
    """Write a network with random links between all pairs, and return it with the seconds of 2 MB as weights."""
    draws = np.random.default_rng(seed)
    graph = nx.Graph()
    lines = ["from,to,mbit,latency_ms"]
    for u, v in combinations(range(n), 2):
        mbit, milliseconds = draws.uniform(5, 300, 2).tolist()
        graph.add_edge(u, v, weight=16 / mbit + milliseconds / 1e3)
        lines.append(f"{u},{v},{mbit!r},{milliseconds!r}")
    (folder / "sites.csv").write_text("\n".join(lines))
    return graph


def designed(folder, kind, network="sites.csv", **keys):
    return build({"kind": kind, "network": network, "megabytes": 2, **keys}, folder)


def slowest(graph, edges):
    return max(graph[u][v]["weight"] for u, v in edges)


@pytest.mark.parametrize("seed", range(3))
def test_the_fastest_tree_is_the_minimum_spanning_tree(tmp_path, seed):
    """With a bound on the degree, it is still a tree."""
    graph = sites(tmp_path, 15, seed)
    expected = sorted(sorted(edge) for edge in nx.minimum_spanning_tree(graph).edges)
    assert designed(tmp_path, "fastest_tree").edges.tolist() == expected
    for bound in (2, 3):
        bounded = designed(tmp_path, "fastest_tree", max_degree=bound)
        assert nx.is_tree(bounded.graph)
        assert bounded.degrees.max() == bound


def test_no_small_ring_has_a_faster_slowest_edge(tmp_path):
    """The directed ring has the same edges."""
    graph = sites(tmp_path, 7, 0)
    best = min(slowest(graph, nx.utils.pairwise((0, *others), cyclic=True)) for others in permutations(range(1, 7)))
    ring = designed(tmp_path, "fastest_ring")
    assert slowest(graph, ring.edges) == best
    directed = designed(tmp_path, "fastest_ring", directed=True)
    assert directed.edges.tolist() == ring.edges.tolist()
    assert len(directed.arcs) == 7


def test_a_large_ring_follows_a_circle_of_sites(tmp_path):
    """Latencies grow with the distance on a circle, along which the sites are listed in a random order."""
    place = np.random.default_rng(0).permutation(24)
    steps = {(u, v): min((place[u] - place[v]) % 24, (place[v] - place[u]) % 24) for u, v in combinations(range(24), 2)}
    (tmp_path / "sites.csv").write_text(
        "from,to,latency_ms\n" + "".join(f"{u},{v},{k}\n" for (u, v), k in steps.items())
    )
    ring = designed(tmp_path, "fastest_ring", {"file": "sites.csv", "mbit": 100})
    assert [steps[u, v] for u, v in ring.edges] == [1] * 24


def test_nodes_at_one_site_follow_each_other(tmp_path):
    """The ring then crosses the network only once for each site. The topology keeps the sites for the cluster."""
    sites(tmp_path, 5, 0)
    at = [0, 3, 4] * 4
    ring = designed(tmp_path, "fastest_ring", {"file": "sites.csv", "sites": at})
    assert sum(at[u] != at[v] for u, v in ring.edges) == 3
    assert ring.sites == tuple(map(str, at))
    with pytest.raises(InputError, match="got 2 sites, but fastest_ring needs 3"):
        designed(tmp_path, "fastest_ring", {"file": "sites.csv", "sites": [0, 1]})
