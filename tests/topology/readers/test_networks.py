"""Networks of sites are read as people have them."""

import math

import networkx as nx
import numpy as np
import pytest

from fedsim.errors import InputError
from fedsim.topology.readers.networks import read
from fedsim.topology.sections import NetworkFiles

PAIRS = "from,to,mbit,rtt_ms\na,b,80,20\nb,c,12.5,40\n"
EXPECTED = {"ab": (80, 10), "ba": (80, 10), "bc": (12.5, 20), "cb": (12.5, 20)}


def network_of(folder, files, **keys):
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8", newline="")
    return read(NetworkFiles(**keys), folder, "cluster.network")


def links_of(network):
    """Return Mbit/s and one-way milliseconds by the names of sender and receiver."""
    names = ("".join(network.names[end] for end in link) for link in network.links)
    values = zip((network.speed * 8e-6).round(9), (network.latency * 1e3).round(9), strict=True)
    return dict(zip(names, values, strict=True))


@pytest.mark.parametrize(
    "text",
    [
        PAIRS,
        "\ufeffSource;Target;Mbit;RTT ms\r\na;b;80;20\r\nb;c;12,5;40\r\n;;;\r\n",
        "Our links,,,\nlatency_ms,to,from,LinkSpeedRaw\n10,b,a,8e7\n20,c,b,12500000\n",
        # Repeated measurements give their median.
        PAIRS + "a,b,80,19\na,b,500,300\na,b,n/a,\na,a,0,0\n",
    ],
)
def test_tables_of_pairs(tmp_path, text):
    """A missing direction copies the other one."""
    network = network_of(tmp_path, {"links.csv": text}, file="links.csv")
    assert links_of(network) == EXPECTED
    assert network.notes == ()


def test_directions_may_differ(tmp_path):
    """Each quantity of a direction copies the other direction separately."""
    network = network_of(tmp_path, {"links.csv": PAIRS + "b,a,5,\n"}, file="links.csv")
    assert links_of(network) == EXPECTED | {"ba": (5, 10)}


def test_matrices_with_names(tmp_path):
    """Rows send, the order of the columns is free, and a mark such as x is no measurement."""
    files = {
        "speeds.csv": ",a,b,c\na,x,80,x\nb,5,x,12.5\nc,x,,x\n",
        "ping.tsv": "ms\tc\tb\ta\na\t-\t20\t0\nb\t40\t0\t\nc\t0\t\t\n",
    }
    network = network_of(tmp_path, files, mbit="speeds.csv", rtt_ms="ping.tsv")
    assert links_of(network) == EXPECTED | {"ba": (5, 10)}


@pytest.mark.parametrize(("corner", "ending"), [("", ""), ("site", ""), ("", ".0")])
def test_sites_of_a_matrix_may_have_numbers_as_names(tmp_path, corner, ending):
    """They may have any order, and pandas may write them with a decimal point."""
    text = f"{corner},7,3,5\n7{ending},,80,\n3{ending},80,,12.5\n5{ending},,12.5,\n"
    network = network_of(tmp_path, {"speeds.csv": text}, mbit="speeds.csv", latency_ms=1)
    assert links_of(network) == {"73": (80, 1), "37": (80, 1), "35": (12.5, 1), "53": (12.5, 1)}


def test_a_graph_with_coordinates(tmp_path):
    """Parallel links add their speeds, and a latency in the file has priority over the distance."""
    graph = nx.MultiGraph()
    graph.add_node("a", Longitude=0.0, Latitude=0.0)
    graph.add_node("b", Longitude=90.0, Latitude=45.0)
    graph.add_node("c")
    graph.add_edges_from([("a", "b", {"LinkSpeedRaw": 3e7}), ("b", "a", {"LinkSpeedRaw": 5e7})])
    graph.add_edge("b", "c", latency_ms=20.0)
    nx.write_gml(graph, tmp_path / "zoo.gml")
    links = links_of(network_of(tmp_path, {}, file="zoo.gml", mbit=12.5, ms_per_km=0.005))
    assert links["ab"] == links["ba"] == pytest.approx((80, 0.005 * 6371 * math.pi / 2))
    assert links["cb"] == (12.5, 20)


def test_positions_in_a_drawing_are_no_coordinates(tmp_path):
    """Their unit is unknown."""
    graph = nx.path_graph("ab")
    nx.set_node_attributes(graph, {"a": {"x": 1.0, "y": 2.0}, "b": {"x": 30.0, "y": 40.0}})
    nx.write_gml(graph, tmp_path / "drawn.gml")
    with pytest.raises(InputError, match="ms_per_km: site a has no valid coordinates"):
        network_of(tmp_path, {}, file="drawn.gml", mbit=10, ms_per_km=0.005)


@pytest.mark.parametrize(
    ("text", "keys", "note"),
    [
        (PAIRS.replace("rtt_ms", "ping"), {"latency_ms": 1}, "does not use ping of links.csv"),
        (PAIRS, {"mbit": 5}, "mbit has no effect"),
        (PAIRS + "b,A,1,1\n", {}, "'A' and 'a' are two nodes"),
    ],
)
def test_input_without_an_effect_gets_a_note(tmp_path, text, keys, note):
    """So does a name that may be misspelled."""
    (actual,) = network_of(tmp_path, {"links.csv": text}, file="links.csv", **keys).notes
    assert note in actual


def test_a_matrix_without_an_effect_gets_a_note(tmp_path):
    """The values of the file take precedence."""
    files = {"links.csv": PAIRS, "speeds.csv": ",a,b\na,,5\nb,5,\n"}
    (note,) = network_of(tmp_path, files, file="links.csv", mbit="speeds.csv").notes
    assert "mbit has no effect" in note


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        (PAIRS + "c,d,,5\n", {"file": "f.csv"}, "network.mbit: the link from c to d has no speed"),
        (PAIRS + "c,d,5,12 ms\n", {"file": "f.csv"}, "f.csv:4: rtt_ms from c to d is '12 ms'"),
        (PAIRS + "c,d,0,1\n", {"file": "f.csv"}, "f.csv:4: mbit from c to d is '0'"),
        (PAIRS + "d,e,5,5\n", {"file": "f.csv"}, "no route from d to a"),
        (PAIRS, {"file": "g.csv"}, "network.file: the file 'g.csv' does not exist"),
        (PAIRS, {"mbit": "f.csv", "rtt_ms": 1}, "network.mbit: f.csv is no square matrix"),
        (",a,b\na,0,-3\nb,1,0\n", {"mbit": 5, "rtt_ms": "f.csv"}, "network.rtt_ms: the value from a to b is -3"),
        ("", {"mbit": 5, "rtt_ms": 1}, "got no links"),
    ],
)
def test_errors_name_the_key_and_the_sites(tmp_path, text, keys, message):
    """No link gets a value that the user has not given."""
    with pytest.raises(InputError, match=message):
        network_of(tmp_path, {"f.csv": text}, **keys)


def test_routes_are_those_of_networkx(tmp_path):
    """Pairs without a link take the lowest latency, and pairs with a link keep it even if a detour is faster."""
    graph = nx.connected_watts_strogatz_graph(12, 4, 0.5, seed=1).to_directed()
    draws = np.random.default_rng(0)
    nx.set_edge_attributes(graph, {edge: float(draws.uniform(1, 100)) for edge in graph.edges}, "ms")
    text = "from,to,latency_ms\n" + "".join(f"{u},{v},{ms!r}\n" for u, v, ms in graph.edges(data="ms"))
    network = network_of(tmp_path, {"links.csv": text}, file="links.csv", mbit=1)
    source, target = np.divmod(np.arange(144), 12)
    shortest = dict(nx.all_pairs_dijkstra_path_length(graph, weight="ms"))
    expected = [
        graph[u][v]["ms"] if graph.has_edge(u, v) else shortest[u][v] for u, v in zip(source, target, strict=True)
    ]
    np.testing.assert_allclose(network.routes(source, target)[1] * 1e3, expected, rtol=1e-12)
