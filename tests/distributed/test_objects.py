"""The ranks of a job compare the content of a script's objects."""

import threading
from contextlib import nullcontext

import networkx as nx
import numpy as np
import pytest
import torch
from support.threads import in_ranks

import fedsim
from fedsim.errors import RunError
from fedsim.parallel.local import LocalTransport
from fedsim.runtime import build
from fedsim.runtime.job_advancer import JobAdvancer
from fedsim.runtime.play import play
from fedsim.scenario.load import load_study
from fedsim.study.rank_agreement import refuse_disagreement

SCENARIO = {
    "topology": {"kind": "complete", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.05},
    "schedule": {"horizon": 1},
}


def with_one_weight(rank):
    """The two matrices only differ in entries that NumPy does not print."""
    graph = nx.cycle_graph(40)
    graph.edges[19, 20]["strength"] = 1 + rank
    laplacian = nx.laplacian_matrix(graph, weight="strength").toarray()
    return {"topology": {"kind": "ring", "n": 40}, "mixing": {"matrix": np.eye(40) - laplacian / 8}}


@pytest.mark.parametrize(
    ("sections_of", "words"),
    [
        (lambda rank: {"topology": nx.gnm_random_graph(6, 12, seed=rank)}, "other edges on rank 1"),
        (lambda rank: {"topology": nx.cycle_graph(["abcd", "bcda"][rank])}, "another order"),
        (with_one_weight, "mixing.matrix"),
        (
            lambda rank: {
                "algorithm": {"kind": "dadao"},
                "schedule": {"horizon": 1, "node_rates": np.arange(1.0, 5) + rank},
            },
            "schedule.node_rates",
        ),
        (lambda rank: {"topology": nx.cycle_graph([frozenset("ab"), frozenset("c"), frozenset("d")])}, None),
    ],
)
def test_other_graphs_orders_weights_and_rates_are_errors(sections_of, words):
    """The message is short, and names the likely cause. Equal copies are accepted."""
    runs = [load_study(SCENARIO | sections_of(rank)).runs for rank in range(2)]
    with pytest.raises(RunError, match=f"{words}.{{,700}} a seed, and sort sets") if words else nullcontext():
        in_ranks(2, lambda transport: refuse_disagreement(runs[transport.rank], transport))


@pytest.mark.slow
@pytest.mark.parametrize("part", ["the records", "the initial model", None])
def test_other_data_and_initial_models_get_a_warning(monkeypatch, tmp_path, capsys, part):
    """A single other number suffices, and the job still finishes."""
    local = threading.local()
    in_turn = threading.Lock()
    monkeypatch.setattr(build, "_transport", lambda scenario: getattr(local, "transport", LocalTransport()))
    monkeypatch.setattr(JobAdvancer, "handling_signals", lambda self: nullcontext())

    def of_rank(transport):
        local.transport = transport
        with in_turn:
            torch.manual_seed(3)
            model, features = torch.nn.Linear(3, 2), torch.randn(40, 3)
            features[17, 1] += transport.rank * (part == "the records")
            model.bias.data[1] += transport.rank * (part == "the initial model")
            problem = fedsim.Network(model, (features, torch.arange(40) % 2))
            prepared = build.prepare(load_study(SCENARIO | {"problem": problem}).runs[0])
        return play(prepared, tmp_path)

    result = in_ranks(2, of_rank)[0]
    assert result.status == "finished"
    warnings = [note.partition(",")[0] for note in result.facts["notes"] if note.startswith("rank")]
    assert warnings == ([f"rank 1 and rank 0 have different objects ({part})"] if part else [])
    assert capsys.readouterr().err.count("different objects") == len(warnings)
