"""The hash of a script's objects depends on their content, and on nothing else."""

import copy
from dataclasses import InitVar, dataclass

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from support.runs import prepared_run
from torch.utils.data import Subset, TensorDataset

import fedsim
from fedsim.data.records import Data
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.scenario.fingerprint import content
from fedsim.scenario.provided_objects import Provided, inputs_of

X, Y = np.arange(8.0).reshape(4, 2), np.array([0, 1, 0, 1])


def hashed(value):
    return content(value).hash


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
        network(loss=nn.CrossEntropyLoss(label_smoothing=0.1)),
        network(loss=nn.CrossEntropyLoss(label_smoothing=0.2)),
        network(loss=lambda scores, labels: nn.functional.cross_entropy(scores, labels) * 2),
        network(loss=lambda scores, labels: nn.functional.cross_entropy(scores, labels) / 2),
    ]


def test_a_network_counts_by_its_architecture_and_its_functions():
    """Its random initial weights are a part of their own."""

    def identity(network):
        inputs = inputs_of("problem", Provided(network))
        return inputs.pop("weights problem.model.weights", None), repr(inputs)

    weights, hashes = zip(*map(identity, networks()), strict=True)
    assert len(set(hashes)) == len(hashes)
    other_weights, same_hash = identity(networks()[0])
    assert same_hash == hashes[0]
    assert other_weights != weights[0]


class Shifted(fedsim.Problem):
    n, dim, records = 2, 1, np.array([2, 2])

    def __init__(self, shift, file=None):
        self._shift, self.file, self.itself = shift, file, self

    def gradient(self, x, nodes, batch=None):
        return x - self._shift

    def loss(self, x, nodes):
        return (x - self._shift).square().sum(1) / 2


def test_custom_objects_count_by_their_fields_and_code():
    """A function counts by the constants around it."""

    def objects():
        problems = Shifted(1.0), Shifted(2.0), Shifted(torch.ones(1)), Shifted(torch.zeros(1)), Shifted(1.0, "a")
        weighted = [torch.nn.CrossEntropyLoss(torch.tensor([1.0, weight])) for weight in (1, 2)]
        return [*problems, smoothed(0.1), smoothed(0.2), *weighted]

    described = [hashed(one) for one in objects()]
    assert len(set(described)) == len(described)
    assert [hashed(one) for one in objects()] == described


def test_code_is_told_from_the_values_that_it_reads():
    assert content(smoothed(0.1)).code == content(smoothed(0.2)).code != content(lambda model, batch: 0).code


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
    def hash_with(k):
        problem = Shifted(1.0)
        vars(problem).update(attributes(k))
        return hashed(problem)

    assert hash_with(1) == hash_with(1) != hash_with(2)


@pytest.mark.parametrize("shared", [[3, 3], X, torch.nn.ReLU(), Shifted(1.0)])
def test_an_object_and_its_copy_count_alike(shared):
    """A worker gets a copy of an attribute, which may have been the default argument or a constant of a module."""
    assert hashed([shared, shared]) == hashed([shared, copy.deepcopy(shared)])


def test_dual_gradients_leave_no_trace_in_a_subclass_of_least_squares():
    class Own(LeastSquares):
        pass

    problem = Own(Data(X, X[:, 0], {}, "own", "regression"), [np.array([0, 1]), np.array([2, 3])], l2=0.1)
    before = hashed(problem)
    problem.dual_gradient(torch.ones(2, 2, dtype=torch.float64), np.arange(2))
    assert hashed(problem) == before


def test_a_problem_does_not_depend_on_variables_that_its_step_does_not_read():
    """It watches those that the step reads, and so refers to all variables of the script."""
    script = {"torch": torch, "__name__": "__main__", "unrelated": 1}
    exec("def step(model, batch):\n    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])", script)
    records = TensorDataset(torch.ones(4, 2), torch.ones(4, 1))
    problem = prepared_run(
        {
            "topology": {"kind": "ring", "n": 4},
            "problem": fedsim.Network(torch.nn.Linear(2, 1), records, step=script["step"]),
            "algorithm": {"kind": "dproxsgt", "eta": 0.05},
            "schedule": {"horizon": 1},
        }
    ).problem
    before = hashed(problem)
    script["unrelated"] = 2
    assert hashed(problem) == before
