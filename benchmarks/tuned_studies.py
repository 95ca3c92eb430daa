"""Tuned studies against NumPy scripts with the same cells: `python -m benchmarks.tuned_studies [NAME ...]`.

The names are those of `ALL`. Times are CPU seconds with workers. The studies with minibatches are whole commands. The
others leave out the imports.
"""

from __future__ import annotations

import contextlib
import io
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"  # NumPy reads it when it is imported.

import numpy as np
from sklearn.datasets import load_digits

import fedsim
from benchmarks import plain_minibatches, plain_studies

RING = {"kind": "ring", "n": 8}
CANCER = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "columns"}}

MOMENTUM = """
from dataclasses import dataclass
import fedsim

@dataclass
class State:
    x: fedsim.Rows
    m: fedsim.Rows

@dataclass(frozen=True)
class Momentum(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize
    batch: fedsim.Sampling

    async def start(self, x0, f, rng):
        return State(x0, 0 * x0)

    async def round(self, s, k, f, rng):
        m = 0.9 * s.m + 0.1 * f.gradient(s.x, self.batch, rng)
        return State(await fedsim.Mix(s.x - self.eta * m), m)
"""
MINIBATCHES = """
topology: {kind: ring, n: 32}
problem: {kind: logistic, l2: 1.0e-3, data: {kind: npz, file: records.npz}}
algorithm: {kind: "momentum.py:Momentum", batch: {size: 16}}
baselines: [decentralized_sgd, gradient_tracking, exact_diffusion, dproxsgt]
select: {metric: loss, trials: 8}
schedule: {horizon: 300}
seeds: 3
"""
FEDERATED = """
topology: {kind: server, n: 40}
problem:
  kind: module
  hidden: [32]
  data: {kind: digits, normalise: columns, held_out: 0.2}
  partition: {kind: dirichlet, alpha: 0.5}
algorithm: {local_steps: 5, batch: {size: 10}, participants: 10}
baselines: [fedavg, scaffold]
select: {metric: loss, trials: 12}
schedule: {horizon: 50}
seeds: 3
"""


@dataclass
class State:
    """The state of `Mine`."""

    x: fedsim.Rows
    y: fedsim.Rows


@dataclass(frozen=True)
class Mine(fedsim.SyncAlgorithm):
    """NIDS with more weight on the neighbours."""

    eta: fedsim.StepSize

    async def start(self, x0: Any, f: Any, rng: Any) -> State:
        """Start both variables at x0."""
        return State(x0, x0)

    async def round(self, s: State, k: int, f: Any, rng: Any) -> State:
        """Step, correct and mix."""
        y = s.x - self.eta * f.gradient(s.x)
        z = y + s.x - s.y
        return State((z + 3 * await fedsim.Mix(z)) / 4, y)


def custom(folder: Path, **changes: Any) -> Any:
    """Tune a custom method and two baselines."""
    sections = {
        "topology": RING,
        "problem": CANCER,
        "select": {"to": "distance=1e-6", "cost": "communications"},
        "schedule": {"horizon": 200},
        "seeds": 5,
        "folder": folder / "custom",
    }
    return fedsim.run(algorithm=Mine(eta=0.1), baselines=["extra", "nids"], data_seed="each", **sections | changes)


def suite(folder: Path, **changes: Any) -> Any:
    """Tune three methods of a task of the suite."""
    sections = {"overrides": ["baselines=[extra,nids,gradient_tracking]"], "folder": folder / "suite"}
    return fedsim.run("suite/quadratic", **sections | changes)


def paper(folder: Path, **changes: Any) -> Any:
    """Tune three methods on 100 nodes, each with 100 records of 100 features."""
    data = {"kind": "npz", "file": str(folder / "paper.npz")}
    sections = {
        "topology": {"kind": "grid", "rows": 10, "columns": 10},
        "problem": {"kind": "logistic", "l2": 1e-3, "data": data, "partition": {"kind": "round_robin"}},
        "select": {"to": "distance=1e-3", "cost": "communications", "trials": 4},
        "schedule": {"horizon": 250},
        "seeds": 1,
        "folder": folder / "paper",
    }
    return fedsim.run(baselines=["extra", "nids", "gradient_tracking"], **sections | changes)


def cpu_seconds(work: Callable[[], Any]) -> tuple[float, Any]:
    """Return the CPU seconds of this process and of its finished workers for some work, and its result."""

    def used() -> float:
        return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    begun = used()
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        result = work()
    return used() - begun, result


def seconds_of_study(study: Callable[..., Any], folder: Path) -> tuple[float, Any]:
    """Return the CPU seconds of a study and its result, after a tiny form of it has loaded the code."""
    tiny = {"select": {"to": "loss=0", "cost": "communications", "trials": 1}, "schedule": {"horizon": 2}, "seeds": 1}
    cpu_seconds(lambda: study(folder, **tiny))
    os.rename(folder / study.__name__, folder / "warm")
    return cpu_seconds(lambda: study(folder))


def report(what: str, ours: float, baseline: float) -> None:
    """Print one comparison."""
    print(f"{what:<44}{ours / baseline:6.2f}   ({ours:.3g} s against {baseline:.3g} s)", flush=True)


def against_numpy(study: Callable[..., Any], repeats: int, folder: Path) -> None:
    """Compare a study with its plain script, which runs several times because one short time is too noisy."""
    rng = np.random.default_rng(0)
    X = rng.standard_normal((10000, 100))
    y = np.sign(X @ rng.standard_normal(100) + 10 * rng.standard_normal(10000))
    np.savez(folder / "paper.npz", X=X / np.linalg.norm(X, axis=1, keepdims=True), y=y)
    plain = getattr(plain_studies, study.__name__)
    with np.errstate(all="ignore"):
        theirs, costs = cpu_seconds(lambda: [plain(folder) for _ in range(repeats)])
    ours, result = seconds_of_study(study, folder)
    print(f"{fedsim.answer(result)}\nCommunications in NumPy: {np.array(costs[0])}")
    report(f"{study.__name__}, against NumPy", ours, theirs / repeats)


def command_against_numpy(name: str, scenario: str, plain: Callable[..., Any], X: Any, y: Any, folder: Path) -> None:
    """Compare a whole command with a plain loop over the runs that the command has chosen."""
    (folder / "study.yaml").write_text(scenario, encoding="utf-8")
    words = [sys.executable, "-m", "fedsim", "run", "study.yaml", "--folder"]
    run = partial(subprocess.run, cwd=folder, check=True, capture_output=True)
    run([*words, "warm", "select.trials=1", "schedule.horizon=2", "seeds=1"])
    ours, _ = cpu_seconds(lambda: run([*words, "study"]))

    study: Any = fedsim.load(folder / "study")
    runs = [
        plain_minibatches.Run(each.facts["of"], each.facts["cell"], each.facts["seed"], int(rounds), is_trial)
        for is_trial, part in ((True, study.tuning), (False, study))
        for each in part.runs
        if len(each.metrics) and (rounds := each.last("round"))
    ]
    with np.errstate(all="ignore"):
        theirs, _ = cpu_seconds(lambda: plain(runs, X, y))
    report(f"{name}, {len(runs)} runs, against NumPy", ours, theirs)


def minibatches(folder: Path) -> None:
    """Tune a custom method and four baselines on records with the shape of a9a: 14 categorical columns."""
    rng = np.random.default_rng(0)
    sizes = 5, 8, 5, 16, 5, 7, 14, 6, 5, 2, 2, 2, 5, 41
    X = np.hstack([np.eye(size)[rng.choice(size, 32561, p=rng.dirichlet(np.ones(size)))] for size in sizes])
    z = 0.7 * X @ rng.normal(size=X.shape[1])
    y = 1 * (z + rng.logistic(size=len(z)) > np.quantile(z, 0.7))
    np.savez_compressed(folder / "records.npz", X=X.astype(np.float32), y=y)
    (folder / "momentum.py").write_text(MOMENTUM, encoding="utf-8")
    command_against_numpy("minibatches", MINIBATCHES, plain_minibatches.on_ring, X, y, folder)


def federated(folder: Path) -> None:
    """Tune FedAvg and SCAFFOLD for a perceptron, with 10 of 40 clients in a round."""
    X, y = (np.asarray(part) for part in load_digits(return_X_y=True))
    X = (X - X.mean(0)) / X.std(0).clip(1e-9)
    command_against_numpy("federated", FEDERATED, plain_minibatches.with_server, X, y, folder)


ALL = {
    "minibatches": minibatches,
    "federated": federated,
    "custom": partial(against_numpy, custom, 5),
    "suite": partial(against_numpy, suite, 5),
    "paper": partial(against_numpy, paper, 1),
}


if __name__ == "__main__":
    for name in sys.argv[1:] or ALL:
        with tempfile.TemporaryDirectory() as temporary:
            ALL[name](Path(temporary))
