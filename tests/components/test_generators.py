"""Whatever a user's code draws from torch, NumPy or Python follows the run's seed."""

import json
import random

import numpy as np
import pytest
import torch
from support.launching import launch, needs_mpi
from support.runs import interrupted_run

import fedsim
from fedsim.system.generators import generator_states

OWN = """
import random
from dataclasses import dataclass
import numpy as np
import torch
from fedsim.api.algorithm import SyncAlgorithm
from fedsim.api.requests import Mix, Rows

def noise():
    return random.random() + np.random.rand() + float(torch.rand(()))

def client(model, data, rng):
    loader = torch.utils.data.DataLoader(torch.arange(len(data.labels)), batch_size=8, shuffle=True)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += noise() * next(iter(loader)).double().mean()
    return model, 1, {"noise": noise()}

def some(k, n, rng):
    return np.random.permutation(n)[: random.choice([1, 2])] if torch.rand(()) > 0.5 else torch.randperm(n)[:2]

def value(x, node):
    return float((x ** 2).sum()) + noise()

def failing(x, node):
    if noise() < 1:
        raise ValueError("try again")
    return float((x ** 2).sum()) + noise()

def lazy(x, node):
    import torch
    return float((x ** 2).sum()) + float(torch.rand(()))

def project(x):
    return np.clip(x + 0.01 * noise(), 0, 1)

def augmented(a):
    return a + noise() * torch.from_numpy(np.random.rand(*a.shape))

def loss(output, label):
    return torch.nn.functional.cross_entropy(output, label, reduction="none") * noise()

@dataclass
class State:
    x: Rows

@dataclass(frozen=True)
class Noisy(SyncAlgorithm):
    eta: float = 0.1

    async def start(self, x0, f, rng):
        return State(x0 + noise())

    async def round(self, s, k, f, rng):
        return State(await Mix(s.x - self.eta * noise() * f.gradient(s.x)))
"""
NETWORK = {"kind": "module", "model": "softmax", "data": "iris"}
FUNCTION = {"kind": "function", "dim": 2}
ZEROTH = {"kind": "fedzo", "estimator": {"kind": "gaussian", "directions": 2}, "local_steps": 1}
SGD = {"kind": "fedavg", "local_steps": 2, "batch": {"size": 8}, "optimiser": {"kind": "sgd", "step": 0.1}}
VARIANTS = {
    "client": {"algorithm": {"kind": "own_client", "client": "own.py:client", "report": ["noise"]}, "problem": NETWORK},
    "participants": {"algorithm": {**SGD, "participants": "own.py:some"}, "problem": NETWORK},
    "augment": {"algorithm": SGD, "problem": {**NETWORK, "augment": "own.py:augmented"}},
    "loss": {"algorithm": SGD, "problem": {**NETWORK, "loss": "own.py:loss"}},
    "function": {"algorithm": ZEROTH, "problem": {**FUNCTION, "function": "own.py:value"}},
    "processes": {"algorithm": ZEROTH, "problem": {**FUNCTION, "function": "own.py:lazy", "workers": 2}},
    "retries": {
        "algorithm": ZEROTH,
        "problem": {**FUNCTION, "function": "own.py:failing", "failures": {"retries": 2, "penalty": 1}},
    },
    "projection": {
        "algorithm": ZEROTH,
        "problem": {
            **FUNCTION,
            "function": "own.py:value",
            "constraints": {"kind": "projection", "function": "own.py:project"},
        },
    },
}
STUDY = {
    "name": "noisy",
    "topology": {"kind": "server", "n": 4},
    "problem": FUNCTION,
    "algorithm": ZEROTH,
    "schedule": {"horizon": 3},
    "checkpoint": {"every": 1},
    "variants": VARIANTS,
}


def played(folder, name, **changes):
    """Return digests and metrics by variant."""
    study = fedsim.run(folder / "noisy.yaml", overrides=changes, folder=folder / name)
    return {run.variant: (run.digest, run.metrics.drop(columns="wall_seconds").to_json()) for run in study.runs}


@pytest.fixture
def folder(tmp_path):
    """Return the folder of the study and of the functions that it names."""
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "noisy.yaml").write_text(json.dumps(STUDY))
    return tmp_path


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*raised ValueError")
def test_draws_of_users_functions_follow_the_seed(folder):
    """Clients, participants, augmentations, losses and black boxes: one seed gives one digest and the same metrics."""
    first = played(folder, "first")
    random.seed(5), np.random.seed(5), torch.manual_seed(5)  # noqa: NPY002
    before = generator_states()
    assert played(folder, "again", **{"engine.block": 1}) == first
    assert generator_states() == before, "the user's own draws go on from where they were"


def test_rounds_without_any_client_are_noted(folder):
    """A function of participants that never selects anybody ends as a run with a note."""
    sections = {"topology": {"kind": "server", "n": 4}, "problem": {"kind": "quadratic", "dim": 2}}
    for first in (0, 1):
        (folder / f"nobody{first}.py").write_text(f"def some(k, n, rng):\n    return [] if k else [1] * {first}\n")
        algorithm = {**SGD, "batch": None, "participants": f"{folder}/nobody{first}.py:some"}
        run = fedsim.run(sections, algorithm=algorithm, schedule={"horizon": 3}, folder=folder / f"run{first}")
        assert any("no client took part" in note for note in run.facts["notes"]) == (not first)


@pytest.mark.slow
def test_draws_of_ones_own_algorithm_follow_the_seed(folder):
    """In one process, a custom algorithm repeats its results, also after an interruption. A note names the limits."""
    own = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "algorithm": {"kind": f"{folder}/own.py:Noisy"},
        "schedule": {"horizon": 6},
        "checkpoint": {"every": 2},
    }
    first, again = (fedsim.run(own, folder=folder / name) for name in ("one", "two"))
    assert first.digest == again.digest != fedsim.run(own, seed=1, folder=folder / "other").digest
    assert any("may depend on engine.block" in note for note in first.facts["notes"])
    interrupted_run(own, folder=folder / "part", at=3)
    assert fedsim.resume(folder / "part").digest == first.digest


@pytest.mark.slow
@needs_mpi
@pytest.mark.filterwarnings("ignore:.*raised ValueError")
@pytest.mark.long
def test_draws_of_users_functions_are_the_same_on_all_ranks(folder):
    """Three processes give the digests of one."""
    done = launch("mpi", 3, "run", folder / "noisy.yaml", "--folder", folder / "there", cwd=folder)
    assert done.returncode == 0, done.stderr[-3000:]
    there = {run.variant: run.digest for run in fedsim.load(folder / "there").runs}
    assert there == {name: digest for name, (digest, _) in played(folder, "here").items()}
