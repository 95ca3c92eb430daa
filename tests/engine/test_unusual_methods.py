"""Custom private and asynchronous methods, written in ways that the built-in ones are not."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from support.cases import without_trials
from support.runs import final_result

import fedsim
from fedsim import Mean, Shared, StepSize
from fedsim.api.privacy import Charge, Planned, Release, Spend, Subsample

RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 10, "dim": 4}}
SERVER = {"topology": {"kind": "server", "n": 6}, "problem": RIDGE, "schedule": {"horizon": 2}}
PRIVACY = {"multipliers": {"model": 2.0}, "delta": 1e-5, "unit": "user"}


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Private(fedsim.PrivateAlgorithm):
    unit = "user"

    steps: tuple[int, ...] = (0,)
    rate: float = 1.0

    def plan(self, setting):
        return (Planned("model", setting.rounds * len(self.steps), rate=self.rate),)

    async def start(self, x0, f, rng):
        return State(x0[:1])

    async def round(self, s, k, f, rng):
        for step in self.steps:
            charge = Charge("model", step, self.rate)
            await Spend(k, (charge,))
            x = await Release(k, s.x.new_zeros(len(f.nodes), f.dim), charge, 1.0)
        return State(x)


@dataclass(frozen=True)
class Pairs(Private):
    async def cohort(self, k, n, rng):
        return [0, 1]


@dataclass(frozen=True)
class Sampled(Private):
    async def cohort(self, k, n, rng):
        return await Subsample(k, Charge("model", rate=self.rate), "workers")


@dataclass(frozen=True)
class TwoSamples(Private):
    async def round(self, s, k, f, rng):
        first = await Subsample(k, Charge("model", 0, 0.5), "workers")
        second = await Subsample(k, Charge("model", 1, 0.5), "workers")
        return State(torch.full_like(s.x, (first & second).mean()))


def last_step(algorithm, **sections):
    return list(fedsim.steps(algorithm=algorithm, **SERVER | sections))[-1]


@pytest.mark.slow
def test_repeated_release():
    """Releases in a loop need different steps, because they would share their noise and count once."""
    with pytest.raises(fedsim.RunError, match="is repeated"):
        last_step(Private(steps=(0, 0)), privacy=PRIVACY)
    four_rounds = last_step(Private(), privacy=PRIVACY, schedule={"horizon": 4})
    assert last_step(Private(steps=(0, 1)), privacy=PRIVACY).metrics["epsilon"] == four_rounds.metrics["epsilon"]


def test_secure_sum_of_a_cohort():
    """A secure sum needs the noise of all workers that count as honest, also if a cohort selects them."""
    with pytest.raises(fedsim.RunError, match="only 2 of 6 workers"):
        last_step(Pairs(), privacy=PRIVACY | {"trust": "secagg"})
    assert last_step(Pairs(), privacy=PRIVACY | {"trust": "secagg", "honest": 2}).round == 2


def test_samples_of_workers_are_independent():
    """Two samples of half of the workers have a quarter of them in common."""
    step = last_step(TwoSamples(), topology={"kind": "server", "n": 400})
    assert float(step.state.x[0, 0]) == pytest.approx(0.25, abs=0.07)


@pytest.mark.slow
def test_rate_needs_a_secret_sample():
    """A rate without a sample gets a note, and a sample that the untrusted server sees is an error."""
    assert any("no Subsample" in note for note in last_step(Private(rate=0.5), privacy=PRIVACY).notes)
    assert not any("no Subsample" in note for note in last_step(Sampled(rate=0.5), privacy=PRIVACY).notes)
    with pytest.raises(fedsim.RunError, match="sample is not secret"):
        last_step(Sampled(rate=0.5), privacy=PRIVACY | {"trust": "local"})


@dataclass(frozen=True)
class Scheduled(fedsim.EventAlgorithm):
    """Sums the differences between its step size and the value that the schedule [1, 2, 3] has for the node."""

    variables = ("x", "count")

    step: StepSize

    def error(self, v):
        return (self.step - (v["count"] + 1).clamp(max=3)).abs()

    def start(self, x0):
        return {"x": torch.full_like(x0, self.step - 1), "count": torch.zeros_like(x0)}

    def flow(self, v, elapsed):
        return v | {"x": v["x"] + self.error(v)}

    def gradient(self, v, g, count):
        return {"x": v["x"] + self.error(v), "count": v["count"] + 1}

    def message(self, v):
        return self.error(v)

    def gossip(self, v, own, other):
        return v | {"x": v["x"] + self.error(v) + other}

    def local_model(self, v):
        return v["x"] + self.error(v) + v["count"]


@without_trials
def test_schedule_in_all_functions_of_events(tmp_path):
    """Every function of an asynchronous method sees the step size of its node's number of gradients."""
    sections = SERVER | {"topology": {"kind": "ring", "n": 6}, "schedule": {"horizon": 3}}
    result = final_result(fedsim.run, algorithm=Scheduled([1, 2, 3]), **sections, folder=tmp_path)
    counts = last_step(Scheduled([1, 2, 3]), **sections).state.count
    assert len(np.unique(counts)) > 1
    for node in range(6):
        assert np.array_equal(result.model(node), counts[node])


@dataclass(frozen=True)
class Showing(fedsim.SyncAlgorithm):
    eta: StepSize

    async def start(self, x0, f, rng):
        return State(torch.full_like(x0[:1], self.eta))

    async def round(self, s, k, f, rng):
        return s

    def local_model(self, s, f):
        return (s.x + self.eta).expand(len(f.nodes), -1)

    def state_metrics(self, s, f):
        return {"eta": torch.tensor([self.eta]), "wall_seconds": torch.tensor([7.0])}


def test_schedule_outside_of_rounds(tmp_path):
    """The start has the first step size of a schedule, and observations that of the latest round."""
    result = final_result(
        fedsim.run, algorithm=Showing([1, 8, 2]), **SERVER | {"schedule": {"horizon": 3}}, folder=tmp_path
    )
    assert result.metrics["eta"].tolist() == [1, 1, 8, 2]
    assert result.model(0).tolist() == [1 + 2] * 4
    assert result.last("reported_wall_seconds") == 7


@dataclass(frozen=True)
class ShowingTwo(Showing):
    def models(self):
        return {"other": lambda s, f: s.x - self.eta}


def test_schedule_in_named_models(tmp_path):
    """A method with named models also shows those of the latest round's step size, and not of the largest one."""
    result = final_result(
        fedsim.run, algorithm=ShowingTwo([1, 8, 2]), **SERVER | {"schedule": {"horizon": 3}}, folder=tmp_path
    )
    assert result.model(0).tolist() == [1 + 2] * 4


@dataclass
class Remembered:
    x: Shared
    first: Shared = None
    total: Shared = 0
    history: Shared = ()
    table: Shared = None


@dataclass(frozen=True)
class Remembering(fedsim.SyncAlgorithm):
    keeps_function: bool = False

    async def start(self, x0, f, rng):
        return Remembered(x0[:1])

    async def round(self, s, k, f, rng):
        g = await Mean(f.gradient(s.x.expand(len(f.nodes), -1), None, rng))
        if k:
            assert (type(s.first), type(s.history), type(s.table["norms"])) == (int, tuple, list)
            assert s.total.shape == (1,)
            g = g + 0.5 * s.history[0][1] / s.table["norms"][-1]
        norms = [*(s.table or {"norms": []})["norms"], float(g.norm())]
        table = {"norms": norms, "of": len if self.keeps_function else None}
        return Remembered(s.x - 0.1 * g, 7, s.total + g.sum(1), (*s.history, (k, g)), table)


def test_resume_with_python_values(tmp_path):
    """Shared numbers, tuples and dicts keep their types and values in a checkpoint, and enter the digest."""
    sections = SERVER | {"checkpoint": {}}
    whole = fedsim.run(algorithm=Remembering(), **sections | {"schedule": {"horizon": 4}}, folder=tmp_path / "whole")
    fedsim.run(algorithm=Remembering(), **sections, folder=tmp_path / "half")
    resumed = fedsim.resume(tmp_path / "half", overrides={"schedule.horizon": 4}, algorithm=Remembering())
    assert resumed.digest == whole.digest


def test_resume_with_a_value_that_cannot_be_saved(tmp_path):
    """Such a run ends normally, and its resume names the field."""
    method = Remembering(keeps_function=True)
    fedsim.run(algorithm=method, **SERVER, checkpoint={}, folder=tmp_path)
    with pytest.raises(fedsim.InputError, match=r"Remembered\.table: a checkpoint cannot store a builtin_function"):
        fedsim.resume(tmp_path, overrides={"schedule.horizon": 4}, algorithm=method)


@dataclass
class ServerState:
    x: torch.Tensor
    version: int
    counts: torch.Tensor
    times: np.ndarray
    momentum: Any = None
    delays: tuple = ()


@dataclass(frozen=True)
class Counting(fedsim.ServerAlgorithm):
    local_steps: int = 1
    concurrency: int | None = None

    def start(self, x):
        return ServerState(x, 0, torch.zeros(3, dtype=torch.int64), np.zeros(2))

    def train(self, x, gradient):
        return x - 0.05 * gradient(x, 0)

    def receive(self, s, given, made, staleness, weight, rng):
        momentum = made - given if s.momentum is None else s.momentum / 2 + made - given
        x = s.x + momentum / (1 + s.counts[0] + s.times[0])
        return ServerState(x, s.version + 1, s.counts + 1, s.times + 1, momentum, (*s.delays, {"by": staleness}))


def test_resume_of_a_custom_server(tmp_path):
    """A server resumes exactly, whatever its fields are called, and also if they change their type."""
    sections = SERVER | {"cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}}, "checkpoint": {}}
    whole = fedsim.run(algorithm=Counting(), **sections | {"schedule": {"horizon": 4}}, folder=tmp_path / "whole")
    fedsim.run(algorithm=Counting(), **sections, folder=tmp_path / "half")
    assert (
        fedsim.resume(tmp_path / "half", overrides={"schedule.horizon": 4}, algorithm=Counting()).digest == whole.digest
    )


@dataclass(frozen=True)
class KeepingAFunction(Counting):
    def receive(self, s, given, made, staleness, weight, rng):
        return ServerState(made, s.version + 1, s.counts, s.times, momentum=len)


def test_resume_of_a_server_with_a_value_that_cannot_be_saved(tmp_path):
    """Such a run ends normally, and its resume names the field."""
    cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}}
    fedsim.run(algorithm=KeepingAFunction(), **SERVER, cluster=cluster, checkpoint={}, folder=tmp_path)
    with pytest.raises(fedsim.InputError, match=r"ServerState\.momentum: a checkpoint cannot store a builtin_function"):
        fedsim.resume(tmp_path, overrides={"schedule.horizon": 4}, algorithm=KeepingAFunction())


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_mean_of_short_reals(dtype):
    """A mean of 16-bit rows does not overflow, and costs two bytes for each number."""

    @dataclass(frozen=True)
    class Short(fedsim.SyncAlgorithm):
        async def start(self, x0, f, rng):
            return State(x0[:1])

        async def round(self, s, k, f, rng):
            return State((await Mean(torch.full((len(f.nodes), 4), 2.0**15, dtype=dtype))).double())

    step = last_step(Short())
    assert step.state.x.tolist() == [[2.0**15] * 4]
    assert step.metrics["bytes"] == 2 * 6 * 2 * 8
