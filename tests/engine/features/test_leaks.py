"""A custom private method gets a note if it visibly reveals more than its epsilon says, and none if it is right."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.cases import without_trials

import fedsim
from fedsim import Mean, PrivateAlgorithm, Shared, Sum
from fedsim.api.privacy import Charge, Clip, Perturb, Planned, Release, Spend

N = 4
FIRST_ONLY = np.arange(N) == 0
SCENARIO = {
    "topology": {"kind": "server", "n": N},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "synthetic_classification", "samples": 9, "dim": 3}},
    "privacy": {"multipliers": {"g": 2}, "delta": 1e-5, "trust": "local"},
    "start": {"kind": "normal"},  # `begin` must then average the starts.
    "schedule": {"horizon": 4},
    "engine": {"block": 3},
}


@dataclass
class State:
    x: Shared


@dataclass(frozen=True)
class Descent(PrivateAlgorithm):
    """Steps along the result of `send(k, gradients, charge, f)`."""

    send: Callable | None = None
    worker: int | None = None
    leaks_at_start: bool = False

    def plan(self, setting):
        return (Planned("g", setting.rounds),)

    async def start(self, x0, f, rng):
        if self.leaks_at_start:
            await Mean(f.gradient(x0))
        return State(await self.begin(x0))

    async def round(self, s, k, f, rng):
        charge = Charge("g", worker=self.worker)
        await Spend(k, (charge,))
        return State(s.x - 0.1 * await self.send(k, f.clipped(s.x, Clip(1.0)), charge, f))


async def perturbed(k, g, charge):
    return await Perturb(k, g, charge, g.new_ones(len(g), 1))


async def release_of_all(k, g, charge, f):
    return await Release(k, g, charge, 1.0)


async def release_of_first(k, g, charge, f):
    return await Release(k, g, charge, 1.0, rows=FIRST_ONLY)


async def release_with_zeros(k, g, charge, f):
    return await Release(k, g * torch.from_numpy(FIRST_ONLY[f.nodes])[:, None], charge, 1.0)


async def mean_of_all(k, g, charge, f):
    return await Mean(await perturbed(k, g, charge))


async def broadcast_of_first(k, g, charge, f):
    return await Sum(await perturbed(k, g, charge), weight=torch.from_numpy(FIRST_ONLY[f.nodes]).double())


async def noise_in_round_0_only(k, g, charge, f):
    return await Mean(await perturbed(k, g, charge) if k == 0 else g)


@dataclass(frozen=True)
class WithFinalModel(Descent):
    async def final_model(self, s, f):
        return await Mean(s.x.expand(len(f.nodes), -1))


WITHOUT_NOISE = "also sends Mean without noise"
CASES = {
    "sum of all": (Descent(send=release_of_all), None),
    "noisy rows of all": (Descent(send=mean_of_all), None),
    "one worker by a mask": (Descent(send=release_of_first, worker=0), None),
    "one worker by zeros": (Descent(send=release_with_zeros, worker=0), None),
    "one worker by weights": (Descent(send=broadcast_of_first, worker=0), None),
    "gradients at the start": (Descent(send=release_of_all, leaks_at_start=True), WITHOUT_NOISE),
    "noise of an earlier round": (Descent(send=noise_in_round_0_only), WITHOUT_NOISE),
    "noise of another worker": (Descent(send=mean_of_all, worker=0), WITHOUT_NOISE),
    "a mean for the output": (WithFinalModel(send=release_of_all), "Mean that only observes the state"),
    "one worker pays for all": (Descent(send=release_of_all, worker=0), "also sums the rows of others"),
}


@pytest.mark.parametrize("name", CASES)
@without_trials
def test_a_leak_gets_a_note_and_a_right_method_none(tmp_path, name):
    """Only workers that have added noise in this round, or that a release is charged to, may send."""
    algorithm, words = CASES[name]
    notes = fedsim.run(SCENARIO, algorithm=algorithm, folder=tmp_path).facts["notes"]
    assert len(notes) == (0 if words is None else 1)
    assert all(words in note for note in notes)


@without_trials
def test_the_note_on_a_leak_survives_a_resume(tmp_path):
    """The leak in round 0 is not repeated after the checkpoint."""
    interruptions = [KeyboardInterrupt()]

    async def interrupted_once(k, g, charge, f):
        if k == 3 and interruptions:
            raise interruptions.pop()
        if k == 0:
            await Mean(g)
        return await release_of_all(k, g, charge, f)

    algorithm = Descent(send=interrupted_once)
    with pytest.raises(KeyboardInterrupt):
        fedsim.run(SCENARIO, algorithm=algorithm, checkpoint={"every": 2}, record={"every": 1}, folder=tmp_path)
    (note,) = fedsim.resume(tmp_path, algorithm=algorithm).facts["notes"]
    assert WITHOUT_NOISE in note
