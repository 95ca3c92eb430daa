"""A composite term hides no attribute of its problem, and only fedsim's own combination has a smooth part."""

import copy
import math
import pickle
from dataclasses import dataclass
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.algorithms.fedzo import FedZO
from fedsim.problems.composite import L1
from fedsim.problems.regularised import with_composite_term
from fedsim.runtime.observing.gauge import observer_of

TERM = {"composite": {"kind": "l1", "weight": 0.1}}
REGRESSION = {
    "kind": "least_squares",
    "data": {"kind": "synthetic_regression", "dim": 3, "samples": 12},
    "partition": {"kind": "iid", "held_out": 0.25},
}
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "algorithm": {"kind": "dproxsgt", "eta": 0.05},
    "schedule": {"horizon": 3},
}
TABLE = SimpleNamespace(features=np.arange(8.0).reshape(4, 2), labels=np.ones(4))
ON_SERVER = SCENARIO | {"topology": {"kind": "server", "n": 4}}


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Delegating(fedsim.SyncAlgorithm):
    """Hands the records of its nodes to a function."""

    work: object
    proximal: ClassVar[bool] = True

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(f.prox(f.delegate(self.work, s.x[:1]).rows, 0.1))


@dataclass(frozen=True)
class ProximalZO(FedZO):
    proximal: ClassVar[bool] = True


def test_a_result_has_the_held_out_records_of_its_clients(tmp_path):
    """A quarter of 12 records is 3."""
    plain = fedsim.run(SCENARIO, problem=REGRESSION, folder=tmp_path / "plain")
    result = fedsim.run(SCENARIO, problem=REGRESSION | TERM, folder=tmp_path / "term")
    assert result.clients["tests"].tolist() == [3] * 4
    np.testing.assert_equal(result.held_out(2), plain.held_out(2))


def test_check_describes_the_table(tmp_path):
    (tmp_path / "a.csv").write_text("a,y\n1.5,0\n2.5,1\n0.5,0\n4,1\n")
    problem = {"kind": "logistic", "data": {"kind": "csv", "file": str(tmp_path / "a.csv"), "label": "y"}}
    (plain,) = fedsim.check(SCENARIO | {"problem": problem})
    (facts,) = fedsim.check(SCENARIO | {"problem": problem | TERM})
    assert facts["data"] == plain["data"]


def test_the_function_of_a_client_gets_its_records_despite_a_term(tmp_path):
    """NumPy has no bfloat16, so these become float32."""
    received = set()

    def train(model, data, rng):
        received.add(data.features.dtype)
        return model, 1

    def step(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0].float()), batch[1])

    records = [(torch.full([3], i, dtype=torch.bfloat16), i % 2) for i in range(8)]
    problem = fedsim.Network(torch.nn.Linear(3, 2), records, step=step, **TERM)
    fedsim.run(SCENARIO, problem=problem, algorithm=Delegating(train), folder=tmp_path)
    assert received == {np.dtype(np.float32)}


def test_differences_of_values_refuse_mixed_precision():
    problem = REGRESSION | TERM | {"kind": "module", "hidden": [3], "mixed_precision": "bfloat16"}
    with pytest.raises(fedsim.InputError, match="need more precision"):
        fedsim.check(ON_SERVER | {"problem": problem, "algorithm": ProximalZO()})


def test_a_term_adds_no_dual_gradients():
    problem = REGRESSION | TERM | {"kind": "module", "hidden": [3]}
    assert not prepared_run(SCENARIO | {"problem": problem}).setting.has_dual


@pytest.mark.filterwarnings("ignore:.*ZeroDivisionError")
def test_a_black_box_that_fails_at_the_mean_has_no_loss_there(tmp_path):
    """A loss that is nan would mean divergence."""
    (tmp_path / "box.py").write_text("def f(x, node):\n    return 1 / float(x[0])\n")
    problem = {"kind": "function", "function": f"{tmp_path / 'box.py'}:f", "dim": 2} | TERM
    p = prepared_run(ON_SERVER | {"problem": problem, "algorithm": ProximalZO()})
    assert observer_of(p)(torch.zeros(4, 2, dtype=torch.float64))["loss"] is None


class Huber(fedsim.Problem):
    """Its attributes have names that fedsim's own problems use for other things."""

    n, dim, records = 4, 2, np.zeros(4, np.int64)

    def __init__(self):
        self.smooth = 0.5
        self.data = torch.ones(2)

    def loss(self, x, nodes):
        return ((x - 1) ** 2 + self.smooth).sqrt().sum(dim=1).expand(len(nodes))

    def gradient(self, x, nodes, batch=None):
        return (x - 1) / ((x - 1) ** 2 + self.smooth).sqrt()


def test_a_custom_problem_may_have_an_attribute_smooth(tmp_path):
    result = fedsim.run(SCENARIO, problem=Huber(), folder=tmp_path)
    assert result.metrics["loss"][0] == pytest.approx(2 * math.sqrt(1.5))


def received_by_clients(attributes, term, folder):
    problem = Huber()
    vars(problem).update(attributes)
    received = []

    def train(model, data, rng):
        received.append(data)
        return model, 1

    scenario = SCENARIO | {"problem": with_composite_term(problem, term), "algorithm": Delegating(train)}
    assert "data" not in fedsim.check(scenario)[0]
    fedsim.run(scenario, folder=folder)
    return received


@pytest.mark.parametrize(
    "attributes",
    [
        {},
        {"client_records": [2] * 4},
        {"data": TABLE, "parts": 4},
        {"data": TABLE, "parts": [(np.ones((1, 2)), np.ones(1))] * 4},
        {"data": SimpleNamespace(features=torch.ones(4, 2, requires_grad=True)), "parts": [[0], [1], [2], [3]]},
    ],
    ids=["a tensor", "own client_records", "a number of parts", "parts with records", "features with gradients"],
)
@pytest.mark.parametrize("term", [None, L1(0.1)], ids=["smooth", "with a term"])
def test_custom_attributes_data_and_parts_need_not_be_a_data_set(attributes, term, tmp_path):
    assert set(received_by_clients(attributes, term, tmp_path)) == {None}


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda problem: pickle.loads(pickle.dumps(problem))])
def test_a_copy_of_the_combination_has_the_attributes_of_the_problem(copied):
    problem = copied(with_composite_term(Huber(), L1(0.1)))
    assert problem.data.tolist() == [1, 1]
    assert not hasattr(problem, "parts")
