"""The ranks of a job compare the content of a script's objects."""

import threading
from contextlib import nullcontext

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from support.launching import cli, needs_mpi, run_helper
from support.read_on_demand import CORRECT, OnDemand, X, Y, with_step
from support.threads import in_ranks
from torch.utils.data import Subset, TensorDataset

import fedsim
from fedsim.data.in_memory import as_data, as_records
from fedsim.errors import RunError
from fedsim.parallel.local import LocalTransport
from fedsim.privacy.statement import UNCOMPARED_RANKS, statement
from fedsim.runtime import build
from fedsim.runtime.job_advancer import JobAdvancer
from fedsim.runtime.play import play
from fedsim.runtime.read_records import compare_read_records
from fedsim.scenario.load import load_study
from fedsim.study.rank_agreement import refuse_disagreement
from fedsim.system.generators import generator_states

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


@pytest.fixture
def job(monkeypatch, tmp_path):
    """Return a function that runs `problem_of(rank)` on two ranks."""
    local = threading.local()
    in_turn = threading.Lock()
    monkeypatch.setattr(build, "_transport", lambda scenario: getattr(local, "transport", LocalTransport()))
    monkeypatch.setattr(JobAdvancer, "handling_signals", lambda self: nullcontext())

    def run(problem_of):
        def of_rank(transport):
            local.transport = transport
            with in_turn:
                torch.manual_seed(3)
                prepared = build.prepare(load_study(SCENARIO | {"problem": problem_of(transport.rank)}).runs[0])
            return play(prepared, tmp_path / "run")

        return in_ranks(2, of_rank)[0]

    return run


@pytest.mark.slow
@pytest.mark.parametrize("change", [1, 0])
def test_other_initial_models_get_a_warning(job, capsys, change):
    """A single other number suffices, and the job still finishes."""

    def problem_of(rank):
        model = torch.nn.Linear(3, 2)
        model.bias.data[1] += rank * change
        return fedsim.Network(model, (torch.randn(40, 3), torch.arange(40) % 2))

    result = job(problem_of)
    assert result.status == "finished"
    warnings = [note.partition(",")[0] for note in result.facts["notes"] if note.startswith("rank")]
    assert warnings == ["rank 1 and rank 0 have different objects (the initial model)"] * change
    assert capsys.readouterr().err.count("different objects") == len(warnings)


def of_library(order):
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"x": X, "y": Y}).select(order, keep_in_memory=True).with_format("torch")


FORMS = {
    "dataset": lambda order: with_step(OnDemand(order)),
    "equal labels": lambda order: with_step(OnDemand(order, labels=0 * Y)),
    "own generator": lambda order: with_step(OnDemand(order, np.random.default_rng())),
    "test set": lambda order: with_step(OnDemand(range(40)), test=OnDemand(order[:20])),
    "library": lambda order: with_step(of_library(order)),
    "clients on demand": lambda order: with_step(clients=[*map(OnDemand, order.reshape(4, -1))]),
    "arrays": lambda order: {"kind": "logistic", "data": (X[order], Y[order])},
    "frame": lambda order: {"kind": "logistic", "data": (pd.DataFrame(X[order]).add_prefix("x"), Y[order])},
    "partition": lambda order: {"kind": "logistic", "data": (X, Y), "partition": order.reshape(4, -1).tolist()},
    "network": lambda order: fedsim.Network(torch.nn.Linear(3, 2), (X[order], Y[order])),
    "subset": lambda order: fedsim.Network(
        torch.nn.Linear(3, 2), Subset(TensorDataset(torch.tensor(X), torch.tensor(Y)), order.tolist())
    ),
    "clients": lambda order: fedsim.Network(
        torch.nn.Linear(3, 2), clients=[(X[own], Y[own]) for own in order.reshape(4, -1)]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_ranks_that_split_different_copies_of_the_records_are_refused_before_any_file(job, tmp_path, form):
    with pytest.raises(fedsim.InputError, match=r"would count twice.*clients=function"):
        job(lambda rank: FORMS[form](np.random.default_rng(rank).permutation(40)))
    assert not (tmp_path / "run").exists()
    assert job(lambda rank: FORMS[form](np.random.default_rng(0).permutation(40))).status == "finished"


@pytest.mark.slow
@needs_mpi
def test_a_protecting_job_states_that_it_could_not_compare_its_records(tmp_path):
    """None of these correct programs is refused. The export and a study keep the assumption."""
    run_helper("mpi", 2, "read_on_demand", tmp_path)
    assumed = {name for name in CORRECT if UNCOMPARED_RANKS in statement(fedsim.load(tmp_path / name).facts)}
    assert assumed == CORRECT.keys() - {"other folders"}
    assert UNCOMPARED_RANKS in cli("export", "function", "model.pt", cwd=tmp_path).stdout
    assert UNCOMPARED_RANKS in statement(fedsim.load(tmp_path / "study").facts)


GLOBAL_GENERATOR = np.random.default_rng(0)


class WithGlobalGenerator(OnDemand):
    def __getitem__(self, position):
        return super().__getitem__(position) | {"x": X[position] + np.float32(GLOBAL_GENERATOR.random())}


@pytest.mark.parametrize("convert", [as_data, as_records])
def test_the_comparison_leaves_all_generators_as_they_were(convert):
    """So it changes no digest."""
    dataset = WithGlobalGenerator(range(40), np.random.default_rng(1))
    data = convert(dataset)

    def states():
        return dataset.rng.bit_generator.state, GLOBAL_GENERATOR.bit_generator.state, generator_states()

    before = states()
    assert compare_read_records(data, LocalTransport()) == "unknown"
    assert states() == before


def test_records_that_a_rank_cannot_read_are_not_compared():
    assert compare_read_records(as_records(OnDemand(range(40), folder=None)), LocalTransport()) == "unknown"
