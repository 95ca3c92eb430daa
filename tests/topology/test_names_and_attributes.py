"""The names of nodes and the attributes of edges keep their meaning."""

import networkx as nx
import numpy as np
import pytest
import yaml

import fedsim
from fedsim import InputError, Topology
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study
from fedsim.topology.build import build
from fedsim.topology.mixing import build_mixing
from fedsim.topology.rates.of_graph import edges_as_data

GRID = nx.grid_2d_graph(2, 3)


def lines(pattern, head=""):
    return lambda graph, file: file.write_text(head + "".join(pattern.format(*edge) for edge in graph.edges))


WRITERS = {
    "a.adjlist": nx.write_adjlist,
    "commas.adjlist": lambda graph, file: nx.write_adjlist(graph, file, delimiter=","),
    "a.multiline_adjlist": nx.write_multiline_adjlist,
    "a.edgelist": nx.write_edgelist,
    "a.net": nx.write_pajek,
    "a.csv": lines("{},{}\n"),
    "a.tgf": lines("{} {}\n", "#\n"),
    "a.sif": lines("{} link {}\n"),
    "a.lgl": lines("# {}\n{}\n"),
    "a.gdf": lines("{},{}\n", "nodedef>name\nedgedef>node1,node2\n"),
}


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("graph", [GRID, nx.cartesian_product(GRID, nx.path_graph(2))], ids=["flat", "nested"])
def test_text_readers_keep_tuples_whole(graph, name, tmp_path):
    """The file gives the edges of the graph that was written."""
    WRITERS[name](graph, tmp_path / name)
    topology = build({"file": name}, tmp_path)
    edges = {frozenset(map(topology.label, edge)) for edge in topology.edges}
    assert edges == {frozenset(map(str, edge)) for edge in graph.edges}


def test_a_graph_with_both_directions_has_one_cost_and_one_rate_for_each_edge():
    """Equal rates on edges with the costs 3 and 5 use up the budget 1 at 1/8."""
    graph = nx.Graph([("b", "c", {"cost": 5}), ("a", "b", {"cost": 3, "weight": 2})]).to_directed()
    graph.edges["c", "b"]["cost"] = 7
    rates = fedsim.gossip_rates(graph, kind="uniform", scale="none")
    assert rates.rates == dict.fromkeys(graph.edges, 1 / 8)
    assert yaml.safe_dump(rates.rates) == yaml.safe_dump(dict(rates.rates))
    assert rates.as_section()["edges"] == edges_as_data(rates.rates) == [["b", "c", 1 / 8], ["b", "a", 1 / 8]]
    rates.rates["a", "b"] = 3
    assert rates.as_section()["edges"] == [["b", "c", 1 / 8], ["b", "a", 3]]
    assert fedsim.gossip_rates(nx.path_graph(3), kind="uniform", scale="none").rates[1, 0] == 1 / 2
    assert "has the lowest" in rates.notes[0]
    assert "are ignored: weight." in rates.notes[1]


@pytest.mark.parametrize("nodes", [[(0, 1), (0, "a"), (2, 0)], [0.0, 1.0, 2.0], [0.5, 1.0, 2.0]])
def test_listed_rates_take_the_nodes_of_the_graph(nodes):
    """They may be a list, a dictionary, or the result of `gossip_rates`."""
    graph = nx.path_graph(nodes)
    a, b, c = nodes
    listed, by_pair = ({"edges": edges, "scale": "none"} for edges in ([(c, b, 3), (a, b, 2)], {(c, b): 3, (a, b): 2}))
    sections = {"problem": {"kind": "consensus"}, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 1}}
    for rates in listed, by_pair, fedsim.gossip_rates(graph, **by_pair):
        (run,) = load_study({"topology": graph, "rates": rates, **sections}).runs
        assert prepare(run).rates.rates.tolist() == [2, 3]


def test_errors_on_a_mixing_matrix_have_the_names_of_the_nodes():
    """The user has never seen their numbers."""
    topology = Topology.from_networkx(nx.path_graph(["Rome", "Oslo", "Bern"]))
    with pytest.raises(InputError, match=r"nodes \(Rome, Bern\)"):
        build_mixing({"matrix": np.full((3, 3), 1 / 3)}, topology)
    with pytest.raises(InputError, match="row Oslo sums to 2"):
        build_mixing({"matrix": np.diag([1, 2, 1])}, topology)
