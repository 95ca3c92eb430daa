"""A number that is both a name and another position keeps its released reading, and gets a note."""

import networkx as nx
import pandas as pd
import pytest
from support.runs import prepared_run

import fedsim
from fedsim.cli.models import export
from fedsim.runtime.node_numbers import notes_on_numbers
from fedsim.topology.labelled_values import by_node_number, series_as_data
from fedsim.topology.topology import Topology

SHUFFLED = nx.Graph([(2, 0), (0, 3), (3, 1), (1, 2)])


def with_sites(folder, names, **keys):
    pd.DataFrame({"site": names, "a": [1, 2, 4], "y": [0.5, 1, 3]}).to_csv(folder / "sites.csv", index=False)
    data = {"kind": "csv", "file": str(folder / "sites.csv"), "label": "y", "drop": ["site"]}
    return {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "least_squares", "data": data, "partition": {"kind": "column", "column": "site"}, **keys},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.01},
        "schedule": {"horizon": 1},
    }


def notes(scenario):
    return list(notes_on_numbers(prepared_run(scenario)))


def test_an_ambiguous_number_names_its_site(tmp_path):
    """A cluster takes the names of the graph, and an attack takes positions. Sites from 0 leave no doubt."""
    slow = {"cluster": {"compute": {"gradient_seconds": 1, "speed": {"nodes": {"2": 0.1}}}, "links": {"upload": 1}}}
    scenario = with_sites(tmp_path, [1, 2, 3])
    assert "cluster.compute.speed.nodes: 2 selects the site '3'" in notes(scenario | slow)[0]
    assert "2 selects the site '2'" in notes(scenario | slow | {"topology": nx.cycle_graph([1, 2, 3])})[0]
    attack = {"adversary": {"kind": "sign_flip", "nodes": [1]}}
    assert "adversary.nodes: 1 selects the site '2'" in notes(scenario | attack)[0]
    assert not notes(with_sites(tmp_path, [0, 1, 2]) | slow)


def test_a_list_gets_a_note_if_client10_precedes_client2(tmp_path):
    """The natural order needs none, and neither do values with labels."""
    names = ["client1", "client2", "client10"]
    (note,) = notes(with_sites(tmp_path, names, weights=[1, 2, 3]))
    assert note.startswith("problem.weights: values are read by position, and 'client10' (position 1) precedes")
    assert not notes(with_sites(tmp_path, names, weights={"labels": names, "values": [1, 2, 3]}))
    assert not notes(with_sites(tmp_path, ["client1", "client2", "client3"], weights=[1, 2, 3]))


def test_export_names_the_site_that_it_takes(tmp_path, capsys):
    """It also gives the number of the other one."""
    run = fedsim.run(with_sites(tmp_path, [1, 2, 3]), folder=tmp_path / "run")
    export(run.folder, tmp_path / "model.pt", node="2")
    assert "selects the client '3'. For the client '2', use --node 1" in capsys.readouterr().err


@pytest.mark.parametrize(("graph", "n_notes"), [(SHUFFLED, 1), (nx.cycle_graph(4), 0)])
def test_a_default_index_gets_a_note_if_its_readings_differ(graph, n_notes):
    """It names the node that gets the first such value."""
    rates = fedsim.gossip_rates(graph, kind="uniform", set="node_bandwidth", caps=pd.Series([1, 1, 1, 0.1]))
    assert sum("rates.caps" in note and "entry 0 goes to the node '2'" in note for note in rates.notes) == n_notes


def test_a_named_index_is_matched_by_name():
    """This order of the nodes differs from its inverse."""
    series = pd.Series([10, 11, 12, 13]).rename_axis("node")
    assert by_node_number("key", series_as_data(series), Topology.from_networkx(SHUFFLED)) == ([12, 10, 13, 11], [])
