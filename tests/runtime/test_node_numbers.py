"""A number that is both a name and another position is an error, and a text names the site."""

import networkx as nx
import pandas as pd
import pytest
import torch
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


def selections(node):
    cluster = {"compute": {"gradient_seconds": 1, "speed": {"nodes": {node: 0.1}}}, "links": {"upload": 1}}
    gossip = {"algorithm": {"kind": "gossip_sgd", "step": 0.01}}
    rates = gossip | {"schedule": {"horizon": 1, "node_rates": {"nodes": {node: 0.1}}}}
    return [
        ({"cluster": cluster}, lambda p: p.platform.gradient_seconds.argmax()),
        (rates, lambda p: p.pacing.speeds.mean.argmax()),
        ({"adversary": {"nodes": [node]}}, lambda p: p.setting.adversary.bad(3).argmax()),
    ]


@pytest.mark.parametrize("graph", [{"kind": "ring", "n": 3}, nx.cycle_graph([1, 2, 3])])
def test_an_ambiguous_number_is_an_error_and_a_text_names_its_site(tmp_path, graph):
    """The error shows both texts. Sites from 0 leave no doubt."""
    for sections, _ in selections(2):
        with pytest.raises(fedsim.InputError, match=r'nodes: the number 2 could be .*: "2" or "3"'):
            prepared_run(with_sites(tmp_path, [1, 2, 3]) | {"topology": graph} | sections)
        prepared_run(with_sites(tmp_path, [0, 1, 2]) | sections)
    for text, position in ("2", 1), ("#2", 2), (3, 2):
        for sections, selected in selections(text):
            assert selected(prepared_run(with_sites(tmp_path, [1, 2, 3]) | {"topology": graph} | sections)) == position


def test_a_named_attacker_poisons_its_own_records(tmp_path):
    """The names are only known from the data that the attack changes."""
    scenario = with_sites(tmp_path, ["b", "a", "c"], kind="logistic")
    pd.DataFrame({"site": [*"bac"], "a": [1, 2, 4], "y": [0, 0, 1]}).to_csv(tmp_path / "sites.csv", index=False)
    attack = {"nodes": ["b"], "records": {"kind": "flip_labels"}}
    assert prepared_run(scenario | {"adversary": attack}).problem.labels.tolist() == [-1, 1, 1]


def test_a_list_gets_a_note_if_client10_precedes_client2(tmp_path):
    """The natural order needs none, and neither do values with labels."""
    names = ["client1", "client2", "client10"]
    (note,) = notes(with_sites(tmp_path, names, weights=[1, 2, 3]))
    assert note.startswith("problem.weights: values are read by position, and 'client10' (position 1) precedes")
    assert not notes(with_sites(tmp_path, names, weights={"labels": names, "values": [1, 2, 3]}))
    assert not notes(with_sites(tmp_path, ["client1", "client2", "client3"], weights=[1, 2, 3]))


def test_a_model_is_selected_by_a_text(tmp_path):
    """On the command line, the text keeps its quotes."""
    run = fedsim.run(with_sites(tmp_path, [1, 2, 3]), folder=tmp_path / "run")
    for select in lambda: run.model(2), lambda: export(run.folder, tmp_path / "model.pt", node="2"):
        with pytest.raises(fedsim.InputError, match='"2" or "3"'):
            select()
    export(run.folder, tmp_path / "model.pt", node='"2"')
    assert torch.load(tmp_path / "model.pt")["x"].tolist() == run.model("2").tolist() == run.model("#1").tolist()
    assert run.coefficients("2").tolist() != run.coefficients("3").tolist()


@pytest.mark.parametrize(("graph", "n_notes"), [(SHUFFLED, 1), (nx.cycle_graph(4), 0)])
def test_a_default_index_gets_a_note_if_its_readings_differ(graph, n_notes):
    """It names the node that gets the first such value."""
    rates = fedsim.gossip_rates(graph, kind="uniform", set="node_bandwidth", caps=pd.Series([1, 1, 1, 0.1]))
    assert sum("rates.caps" in note and "entry 0 goes to the node '2'" in note for note in rates.notes) == n_notes


def test_a_named_index_is_matched_by_name():
    """This order of the nodes differs from its inverse."""
    series = pd.Series([10, 11, 12, 13]).rename_axis("node")
    assert by_node_number("key", series_as_data(series), Topology.from_networkx(SHUFFLED)) == ([12, 10, 13, 11], [])
