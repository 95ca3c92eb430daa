"""Reproducible noise depends on the settings and on the content of the data, but not on the place of a file."""

import copy
import shutil
from dataclasses import InitVar, dataclass

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from support.runs import prepared_run
from torch.utils.data import Subset, TensorDataset

import fedsim
from fedsim.algorithms.private_sgd import DPGD
from fedsim.data.records import Data
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.results.folder import RunFolder
from fedsim.runtime import noise_seed
from fedsim.scenario.description import description

TABLE = "a,y\n1.5,0\n2.5,1\n0.5,0\n4,1\n"
SOURCE = "from fedsim.data.known import Iris\n\n\nclass Own(Iris):\n    pass\n"
X, Y = np.arange(8.0).reshape(4, 2), np.array([0, 1, 0, 1])
PRIVATE = {
    "topology": {"kind": "server", "n": 2},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0},
    "privacy": {"epsilon": 2, "delta": 1e-5},
    "schedule": {"horizon": 4},
    "checkpoint": {"every": 1},
}
BY_USERS = {  # needs no gradients of single records
    "algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0, "client_rate": 0.5},
    "privacy": {"epsilon": 2, "delta": 1e-5, "unit": "user"},
}


def seed_of(problem, base=None, **sections):
    return noise_seed.noise_seed(prepared_run({**PRIVATE, "problem": problem, **sections}, base=base))


def on_file(path, text=TABLE, **keys):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return {"kind": "logistic", "data": {"kind": "csv", "file": str(path), "label": "y", **keys}}


def test_the_same_file_gives_the_same_run_wherever_it_is(tmp_path):
    problems = on_file(tmp_path / "a.csv"), on_file(tmp_path / "other" / "b.csv")
    first, second = (fedsim.run(**PRIVATE, problem=one, folder=tmp_path / str(k)) for k, one in enumerate(problems))
    assert first.digest == second.digest


def test_other_data_or_settings_have_other_noise(tmp_path):
    """This also holds under the same file name. What a run records does not count."""
    file = tmp_path / "a.csv"
    seeds = [
        seed_of(on_file(file, TABLE + "3,0\n")),
        seed_of(on_file(file, bias=True)),
        seed_of(on_file(file), seed=1),
        seed_of(on_file(file)),
    ]
    assert len(set(seeds)) == 4
    assert seed_of(on_file(file), record={"every": 2}) == seeds[-1]


def test_custom_code_counts_by_its_content(tmp_path):
    seeds = []
    for name, text in (("a.py", SOURCE), ("b.py", SOURCE), ("c.py", SOURCE + "    held = 1\n")):
        (tmp_path / name).write_text(text)
        seeds.append(seed_of({"kind": "multinomial", "data": {"kind": f"{tmp_path / name}:Own"}}))
    assert seeds[0] == seeds[1] != seeds[2]


def test_files_in_a_folder_count_by_their_content():
    def hidden(folder, content):
        return noise_seed._without_paths({"kind": "text", "file": folder}, {f"{folder}/one.txt": content})

    assert hidden("/a", "1") == hidden("b/c", "1") != hidden("/a", "2")


@pytest.mark.slow
@pytest.mark.parametrize(
    "problem",
    [
        lambda X, l2: {"kind": "logistic", "l2": l2, "data": (X, Y)},
        lambda X, l2: fedsim.Network(torch.nn.Linear(2, 2), (X, Y), l2=l2),
    ],
)
def test_objects_count_by_their_data_and_settings(problem):
    seeds = [
        seed_of(problem(X, 0.1)),
        seed_of(problem(X + 1, 0.1)),
        seed_of(problem(X, 0.2)),
        *(seed_of(problem(X, 0.1), algorithm=DPGD(eta=eta, clip_grad=1.0)) for eta in (0.1, 0.2)),
    ]
    assert len(set(seeds)) == 5
    assert seed_of(problem(X.copy(), 0.1)) == seeds[0]


@pytest.mark.slow
def test_the_data_of_a_network_with_a_composite_term_count():
    method = {"kind": "dproxsgt", "eta": 0.1}
    sections = {"topology": {"kind": "complete", "n": 2}, "algorithm": method, "schedule": {"horizon": 4}}
    seeds = set()
    for features in (X, X + 1):
        network = fedsim.Network(torch.nn.Linear(2, 2), (features, Y), composite={"kind": "l1", "weight": 0.1})
        seeds.add(noise_seed.noise_seed(prepared_run(sections | {"problem": network})))
    assert len(seeds) == 2


def smoothed(amount):
    return lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=amount)


def networks():
    nn = torch.nn

    def network(activation=nn.ReLU, **keys):
        return fedsim.Network(nn.Sequential(nn.Linear(2, 3), activation(), nn.Linear(3, 2)), (X, Y), **keys)

    return [
        network(),
        network(nn.Tanh),
        network(nn.LeakyReLU),
        network(lambda: nn.LeakyReLU(0.2)),
        network(penalise_bias=False),
        network(loss=nn.CrossEntropyLoss(label_smoothing=0.1)),
        network(loss=nn.CrossEntropyLoss(label_smoothing=0.2)),
        network(loss=lambda scores, labels: nn.functional.cross_entropy(scores, labels) * 2),
        network(loss=lambda scores, labels: nn.functional.cross_entropy(scores, labels) / 2),
    ]


@pytest.mark.slow
def test_a_network_counts_by_its_architecture_and_its_functions():
    """Its random initial weights do not count, and a run leaves no trace in it."""
    first = networks()
    seeds = [seed_of(network) for network in first]
    assert len(set(seeds)) == len(seeds)
    assert seed_of(first[0]) == seed_of(networks()[0]) == seeds[0]


class Shifted(fedsim.Problem):
    n, dim, records = 2, 1, np.array([2, 2])

    def __init__(self, shift, file=None):
        self._shift, self.file, self.itself = shift, file, self

    def gradient(self, x, nodes, batch=None):
        return x - self._shift

    def loss(self, x, nodes):
        return (x - self._shift).square().sum(1) / 2


@pytest.mark.parametrize("parts", [2, {0: [0, 1], 1: [2, 3]}, [(X[:2], Y[:2]), (X[2:], Y[2:])]])
def test_the_attribute_parts_of_a_custom_problem_need_not_list_records(parts):
    def seed_with(features):
        problem = Shifted(1.0)
        problem.data, problem.parts = Data(features, Y, {}, "own", "binary"), parts
        return seed_of(problem, **BY_USERS)

    assert seed_with(X) == seed_with(X.copy()) != seed_with(X + 1)


def test_custom_objects_are_described_by_their_fields_and_code(tmp_path):
    """A file counts by its content, and a function by the constants around it."""
    for name, text in {"a": "1", "b": "1", "c": "2"}.items():
        (tmp_path / name).write_text(text)

    def objects(file):
        problems = Shifted(1.0), Shifted(2.0), Shifted(torch.ones(1)), Shifted(torch.zeros(1)), Shifted(1.0, file)
        weighted = [torch.nn.CrossEntropyLoss(torch.tensor([1.0, weight])) for weight in (1, 2)]
        return [*problems, Shifted(1.0, tmp_path / "c"), smoothed(0.1), smoothed(0.2), *weighted]

    described = [description(one) for one in objects(tmp_path / "a")]
    assert len(set(described)) == len(described)
    assert [description(one) for one in objects(tmp_path / "b")] == described


class Config:
    def __init__(self, **values):
        self.values = values

    def __getattr__(self, name):
        return self.values[name]


@dataclass
class Table:
    scale: InitVar[float]

    def __post_init__(self, scale):
        self.rows = torch.eye(2) * scale

    def to_numpy(self, tensor):
        return tensor.numpy()


class SlottedTable:
    __slots__ = ("rows",)

    def __init__(self, scale):
        self.rows = np.eye(2) * scale


def linked_clients(graph, last, container=list):
    clients = [Config(node=node) for node in graph]
    for node, client in enumerate(clients):
        client.neighbours = container(clients[other] for other in graph[node])
    clients[-1].last = last
    return clients


@pytest.mark.parametrize(
    "attributes",
    [
        lambda k: {"labels": (torch.eye(4) * k)[:, -1].split([3, 1, 0])},
        lambda k: {"spectrum": torch.tensor([1j * k]).conj()},
        lambda k: {"l2": dict.fromkeys(np.arange(2), k)},
        lambda k: {"config": Config(a=k)},
        lambda k: {"clients": linked_clients(nx.complete_graph(30), k)},
        lambda k: {"clients": linked_clients(nx.complete_graph(30), k, set)},
        lambda k: {"first": linked_clients(nx.path_graph(2000), k)[0]},
        lambda k: {"data": TensorDataset(torch.ones(2) * k)},
        lambda k: {"parts": [Subset(TensorDataset(torch.ones(4)), [0, k])]},
        lambda k: {"parts": [pd.Index([0, k])]},
        lambda k: {"data": np.eye(2) * k, "template": torch.empty(2, device="meta")},
        lambda k: {"data": np.ma.array([1, 2], mask=[k == 1, False])},
        lambda k: {"data": {Config(a=k), Config(a=0)}},
        lambda k: {"data": [Config(a=[[[k]]]), Config(a=[[[3 - k]]])]},
        lambda k: {"training": np.eye(2) * k},
        lambda k: {"table": Table(k)},
        lambda k: {"table": SlottedTable(k)},
    ],
)
def test_a_custom_problem_counts_by_the_content_of_its_attributes(attributes):
    def seed_with(k):
        problem = Shifted(1.0)
        vars(problem).update(attributes(k))
        return seed_of(problem, **BY_USERS)

    assert seed_with(1) == seed_with(1) != seed_with(2)


@pytest.mark.parametrize("shared", [[3, 3], X, torch.nn.ReLU(), Shifted(1.0)])
def test_an_object_and_its_copy_count_alike(shared):
    """A worker gets a copy of an attribute, which may have been the default argument or a constant of a module."""
    assert description([shared, shared]) == description([shared, copy.deepcopy(shared)])


def test_dual_gradients_leave_no_trace_in_a_subclass_of_least_squares():
    class Own(LeastSquares):
        pass

    problem = Own(Data(X, X[:, 0], {}, "own", "regression"), [np.array([0, 1]), np.array([2, 3])], l2=0.1)
    before = description(problem)
    problem.dual_gradient(torch.ones(2, 2, dtype=torch.float64), np.arange(2))
    assert description(problem) == before


def test_a_graph_counts_by_its_edges():
    def seed_on(graph):
        scenario = {"problem": {"kind": "quadratic", "dim": 2}, "algorithm": {"kind": "extra"}, "topology": graph}
        return noise_seed.noise_seed(prepared_run({**scenario, "schedule": {"horizon": 1}}))

    assert seed_on(nx.path_graph(4)) == seed_on(nx.path_graph(4)) != seed_on(nx.star_graph(3))


def interrupt(_name, now, *_):
    if now >= 3:
        raise InterruptedError


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.4.0", fedsim.__version__])
def test_an_interrupted_run_continues_with_its_own_noise(tmp_path, monkeypatch, version):
    """Another version has derived another seed. No release counts twice."""
    scenario = {**PRIVATE, "problem": on_file(tmp_path / "a.csv")}
    with monkeypatch.context() as earlier:
        if version != fedsim.__version__:
            earlier.setattr(noise_seed, "noise_seed", lambda _: 7)
        whole = fedsim.run(**scenario, folder=tmp_path / "whole")
        with pytest.raises(InterruptedError):
            fedsim.run(**scenario, folder=tmp_path / "run", progress=interrupt)
    files = RunFolder(tmp_path / "run")
    files.write_run(files.read_run() | {"started_with": version})
    resumed = fedsim.resume(tmp_path / "run")
    assert (resumed.digest, resumed.facts["privacy"]["releases"]) == (whole.digest, 4)


class Counting(Shifted):
    calls = 0

    def gradient(self, x, nodes, batch=None):
        self.calls += 1
        return x - self._shift * torch.as_tensor(nodes + 1)[:, None]


@pytest.mark.parametrize("has_noise", [True, False])
def test_a_resumed_run_keeps_its_noise_and_its_samples_if_an_object_has_changed(tmp_path, has_noise):
    scenario = PRIVATE | BY_USERS | {"schedule": {"horizon": 12}}
    if not has_noise:
        del scenario["privacy"]
    whole = fedsim.run(**scenario, problem=Counting(1.0), folder=tmp_path / "whole")
    problem = Counting(1.0)
    with pytest.raises(InterruptedError):
        fedsim.run(**scenario, problem=problem, folder=tmp_path / "run", progress=interrupt)
    assert problem.calls > 0
    if has_noise:
        other = fedsim.resume(shutil.copytree(tmp_path / "run", tmp_path / "other"), problem=Counting(2.0))
        assert any("new noise" in note for note in other.facts["notes"])
    resumed = fedsim.resume(tmp_path / "run", problem=problem)
    assert resumed.digest == whole.digest
    assert resumed.facts.get("assumed_equal") == (["problem"] if has_noise else None)
