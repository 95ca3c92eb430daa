"""Tuned studies against NumPy scripts with the same cells: `python -m benchmarks.tuned_studies [NAME ...]`.

The names are those of `ALL`. Times are CPU seconds with workers, and without the imports of this process.
"""

from __future__ import annotations

import contextlib
import io
import os
import resource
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

import fedsim
from benchmarks import plain_studies

RING = {"kind": "ring", "n": 8}
CANCER = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "columns"}}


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


ALL = {
    "custom": partial(against_numpy, custom, 5),
    "suite": partial(against_numpy, suite, 5),
    "paper": partial(against_numpy, paper, 1),
}


if __name__ == "__main__":
    for name in sys.argv[1:] or ALL:
        with tempfile.TemporaryDirectory() as temporary:
            ALL[name](Path(temporary))
