"""Ordinary inputs of custom and federated methods have the right result, or an error or a note explains them."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch

import fedsim
from fedsim import InputError, Mean, ServerAlgorithm, Shared, StepSize, Sum, SyncAlgorithm
from fedsim.algorithms.heterofl import factors
from fedsim.api.step_sizes import Constant, Step

RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 10, "dim": 4}}
SGD = {"optimiser": {"kind": "sgd", "step": 0.05}, "local_steps": 1}
CLUSTER = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}}
TOP = {"kind": "top_k", "ratio": 0.5}


@pytest.fixture
def run(tmp_path):
    def result_of(algorithm, horizon=1, **sections):
        usual = {"topology": {"kind": "server", "n": 6}, "problem": RIDGE, "schedule": {"horizon": horizon}}
        return fedsim.run(algorithm=algorithm, **usual | sections, folder=tmp_path / "run")

    return result_of


@dataclass
class State:
    x: Shared


@pytest.mark.parametrize("first", [0, 1])
def test_sums_of_short_types(run, first):
    """Truth values and short integers do not overflow in a sum, and a row of weight 0 does not enter it."""
    answers = {}

    @dataclass(frozen=True)
    class Sums(SyncAlgorithm):
        async def start(self, x0, f, rng):
            return State(x0[:1])

        async def round(self, s, k, f, rng):
            nodes = torch.from_numpy(f.nodes)[:, None]
            sends = nodes > 2
            levels = (100 * sends).to(torch.int8)
            answers["weighted"] = await Mean(nodes.double().where(sends, torch.nan), sends[:, 0])
            answers["count"] = await Sum(sends)
            answers["mean"] = await Mean(levels)
            _, answers["part"] = await Sum((nodes.double(), levels))
            return s

    @dataclass(frozen=True)
    class Sampled(Sums):
        async def cohort(self, k, n, rng):
            return np.arange(1, n)

    row = run(Sampled() if first else Sums()).metrics.iloc[-1]
    clients = 6 - first
    expected = {"weighted": 4, "count": 3, "mean": 300 / clients, "part": 300}
    assert {name: value.item() for name, value in answers.items()} == expected
    assert row.bytes_down == clients * (8 + 1 + 1 + 9)


def test_shares_that_are_whole_numbers():
    """A share of the rounds or of the units is not increased by the rounding error of its product."""
    assert Constant(first=1, warm_up=0.07).value(0, 100) == 1 / 7
    assert [Step(first=1, at=[0.55]).value(k, 100) for k in (54, 55)] == [1, 0.1]
    shapes = {"0.weight": [100, 1], "1.weight": [1, 100]}
    assert factors(shapes, list(shapes), 0.55).count_nonzero() == 2 * 55


def test_reported_names(run):
    """A quantity of the method neither replaces a column of fedsim, nor is it lost."""

    def client(model, data, rng):
        return model, 10, {"loss": 77.0, "samples": 5.0}

    result = run({"kind": "own_client", "client": client, "report": ["loss", "samples"]}, stop={"loss": 1e-9})
    start, end = result.metrics.itertuples()
    assert (end.loss, end.reported_loss, end.reported_samples) == (start.loss, 77, 5)
    assert len(result.facts["notes"]) == 2
    assert "reported_loss" in result.facts["notes"][0]


@dataclass
class Versioned:
    x: torch.Tensor
    version: int = 0


@dataclass(frozen=True)
class Sharp(ServerAlgorithm):
    eta: StepSize = 0.02
    local_steps: int = 1
    concurrency: int | None = None

    def start(self, x):
        return Versioned(x)

    def train(self, x, gradient):
        return x - self.eta * gradient(x + 0.01 * gradient(x, 0), 0)

    def receive(self, s, given, made, staleness, weight, client):
        return Versioned(s.x + made - given, s.version + 1)


def test_asynchronous_schedule(run):
    """A custom asynchronous server rejects a schedule, which it cannot follow."""
    with pytest.raises(InputError, match="eta: schedules need rounds"):
        run({"kind": Sharp, "eta": {"kind": "cosine", "from": 0.05}}, cluster=CLUSTER)


@pytest.mark.parametrize(("steps", "has_note"), [(1, True), (2, False)])
def test_asynchronous_gradients(run, steps, has_note):
    """A note says if a training computes another number of gradients than fedsim counts."""
    notes = run(Sharp(local_steps=steps), horizon=3, cluster=CLUSTER).facts["notes"]
    assert any("train has computed 2 gradients" in note for note in notes) == has_note


@pytest.mark.parametrize(
    ("algorithm", "weights", "text"),
    [
        ({"kind": "own_client", "client": lambda x, *_: (x, 10)}, [5, 1, 1, 1, 1, 1], "only applies to the metrics"),
        ({"kind": "scaffold", "compress": TOP, **SGD}, "uniform", "neighbourhood of the optimum"),
        ({"kind": "feddyn", "alpha": 1, "compress": TOP, **SGD}, "uniform", "neighbourhood of the optimum"),
        ({"kind": "diloco", "keep": 0.5, **SGD}, "uniform", "algorithm.keep has no effect"),
        ({"kind": "diloco", "decay": 0.5, **SGD}, "uniform", "algorithm.decay has no effect"),
    ],
)
def test_notes_on_settings(run, algorithm, weights, text):
    """A setting that does not have its usual effect gives one note."""
    (note,) = run(algorithm, problem=RIDGE | {"weights": weights}).facts["notes"]
    assert text in note


class WithoutClient2(fedsim.Problem):
    """A custom problem, whose gradients fedsim cannot compute without the weights."""

    n, dim, records = 6, 2, np.ones(6, np.int64)
    scale = np.array([1.2, 1.2, 0, 1.2, 1.2, 1.2])

    def gradient(self, x, nodes, batch=None):
        return torch.from_numpy(self.scale[nodes, None]) * (x - 1)

    def loss(self, x, nodes):
        return torch.from_numpy(self.scale[nodes]) * (x - 1).square().sum(dim=1) / 2


@pytest.mark.parametrize("kind", ["local_only", "fedavg_ft", "fltrust"])
def test_a_client_of_weight_0_in_a_custom_problem_gets_a_note(run, kind):
    """This concerns the methods that need its own loss."""
    (note,) = run({"kind": kind, **SGD}, problem=WithoutClient2()).facts["notes"]
    assert "such as client 2, have no gradients" in note
