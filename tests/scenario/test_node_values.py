"""A Series gives its values to the nodes that its labels name."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.algorithms.fedzo import FedZO

pytestmark = pytest.mark.slow

GRAPH = nx.Graph([("Rome", "Oslo"), ("Oslo", "Bern"), ("Bern", "Athens"), ("Rome", "Bern")])
SERIES = pd.Series({"Athens": 1.0, "Rome": 4.0, "Oslo": 2.0, "Bern": 8.0})
IN_ORDER = [4.0, 2.0, 8.0, 1.0]
ROUNDS = {
    "topology": GRAPH,
    "problem": {"kind": "quadratic", "centres": [[1.0], [2.0], [4.0], [9.0]]},
    "algorithm": {"kind": "nids"},
    "schedule": {"horizon": 3},
}
GOSSIP = {"algorithm": {"kind": "dadao"}, "rates": {"set": "node_bandwidth", "scale": "none"}}
CLUSTER = {
    "cluster": {
        "compute": {"gradient_seconds": 1.0, "speed": [1, 1, 1, 0.05]},
        "links": {"upload": 1e-4, "latency": 0.1},
    }
}
SECTIONS = {
    "rates.caps": GOSSIP,
    "schedule.node_rates": GOSSIP,
    "cluster.compute.speed": {"cluster": CLUSTER["cluster"] | {"links": {"upload": 1, "latency": [0, 0, 0, 9]}}},
    "cluster.links.latency": CLUSTER,
    "problem.curvatures": {},
    "problem.weights": {"problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "diabetes"}}},
}


def numbers(run):
    return run.metrics.drop(columns="wall_seconds").to_csv()


@pytest.mark.parametrize("key", SECTIONS)
def test_labels_are_matched_and_the_default_index_is_positional(key, tmp_path):
    """The order of the Series would give other numbers."""
    forms = {"list": IN_ORDER, "labels": SERIES, "default": pd.Series(IN_ORDER), "wrong": SERIES.tolist()}
    variants = {name: {key: values} for name, values in forms.items()}
    study = fedsim.run(ROUNDS | SECTIONS[key], variants=variants, folder=tmp_path)
    listed, labelled, default, wrong = map(numbers, study.runs)
    assert listed == labelled == default != wrong


def test_the_folder_repeats_a_run_with_labels(tmp_path):
    """The minimiser is the mean of the centres 1, 2, 4 and 9 with the weights 4, 2, 8 and 1."""
    order = [2, 0, 3, 1]
    centres = pd.DataFrame([1.0, 2.0, 4.0, 9.0]).iloc[::-1]
    problem = {"kind": "quadratic", "centres": centres, "curvatures": pd.Series(IN_ORDER).iloc[order]}
    sections = {"topology": {"kind": "ring", "n": 4}, "problem": problem, "schedule": {"horizon": 200}}
    run = fedsim.run(ROUNDS | sections, folder=tmp_path / "first")
    assert run.model()[0] == pytest.approx(49 / 15)
    assert fedsim.run(run.folder / "scenario.yaml", folder=tmp_path / "again").digest == run.digest


@pytest.mark.long
@pytest.mark.parametrize("owner", ["problem", "algorithm"])
def test_the_weights_of_objects_go_to_the_clients_of_their_names(owner, tmp_path):
    """The nodes of a server have no names of their own."""
    clients = {name: (torch.full((2, 2), float(k)), torch.tensor([0, k % 2])) for k, name in enumerate(GRAPH)}

    def digest(weights, folder):
        keys = {"problem": {}, "algorithm": {}, owner: {"weights": weights}}
        problem = fedsim.Network("softmax", clients=clients, **keys["problem"])
        algorithm = FedZO(optimiser={"kind": "sgd", "step": 0.1}, **keys["algorithm"])
        sections = {"topology": {"kind": "server", "n": 4}, "problem": problem, "algorithm": algorithm}
        return fedsim.run(ROUNDS | sections, folder=tmp_path / folder).digest

    assert digest(SERIES, "labels") == digest(IN_ORDER, "list") != digest(SERIES.tolist(), "wrong")


def test_the_caps_of_gossip_rates_belong_to_their_nodes():
    """Oslo has two edges and the cap 2, and Athens one edge and the cap 1, so each edge gets the rate 1."""
    keys = {"kind": "uniform", "set": "node_bandwidth", "scale": "none"}
    np.testing.assert_allclose(list(fedsim.gossip_rates(GRAPH, caps=SERIES, **keys).rates.values()), 1)
    with pytest.raises(fedsim.InputError, match=r"rates\.caps: its index lacks Oslo, and has the unknown labels Olso"):
        fedsim.gossip_rates(GRAPH, caps=SERIES.rename({"Oslo": "Olso"}), **keys)
    assert "only their order counts" in fedsim.gossip_rates(nx.path_graph(4), caps=SERIES, **keys).notes[0]


@pytest.mark.parametrize("graph", [GRAPH, nx.path_graph(4)])
def test_the_column_of_a_filtered_frame_counts_by_its_order(graph):
    """Its labels are the numbers of the remaining rows. If they are shuffled, the order is in doubt."""
    keys = {"kind": "uniform", "set": "node_bandwidth", "scale": "none"}
    filtered = fedsim.gossip_rates(graph, caps=pd.Series(IN_ORDER, [0, 2, 5, 11]), **keys)
    assert filtered.rates == fedsim.gossip_rates(graph, caps=IN_ORDER, **keys).rates
    assert "only their order counts" in filtered.notes[0]
    with pytest.raises(fedsim.InputError, match="unknown labels"):
        fedsim.gossip_rates(graph, caps=pd.Series(IN_ORDER, [2, 0, 5, 11]), **keys)
