"""Whole studies against scripts that were written for them: `python -m benchmarks.whole_studies [NAME ...]`.

The names are those of the functions in `ALL`. Every figure is the time of fedsim with its default settings, divided by
that of the baseline. Times are CPU seconds of all processes.
"""

from __future__ import annotations

import importlib.util
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from benchmarks.scripts import METHODS, SEEDS, STEPS, SWEPT, Ring
from fedsim import Mix, Rows, StepSize, SyncAlgorithm
from fedsim.parallel.machine import prepare

prepare()  # before torch computes anything


Clock = Callable[[], float]


def report(what: str, ours: float, baseline: float) -> None:
    """Print one comparison."""
    print(f"{what:<72}{ours / baseline:6.2f}   ({ours:.3g} s against {baseline:.3g} s)", flush=True)


def command_seconds(*words: object) -> tuple[float, float]:
    """Return the CPU seconds of a Python command, including its child processes, and its wall time."""

    def used() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before, begun = used(), time.perf_counter()
    subprocess.run([sys.executable, "-m", *map(str, words)], check=True, stdout=subprocess.DEVNULL)
    return used() - before, time.perf_counter() - begun


def marks_of_run(clock: Clock = time.process_time, **sections: Any) -> np.ndarray:
    """Return the times of the start of a run, of its observations, and of its end."""
    marks = [clock()]
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(folder=f"{folder}/run", progress=lambda *_: marks.append(clock()), **sections)
        return np.array([*marks, clock()])


def seconds_of_run(**sections: Any) -> float:
    """Return the CPU seconds of a run."""
    with tempfile.TemporaryDirectory() as folder:
        begun = time.process_time()
        fedsim.run(folder=f"{folder}/run", **sections)
        return time.process_time() - begun


def sweep() -> None:
    """A sweep of 240 small runs, as a whole command with its figures."""
    with tempfile.TemporaryDirectory() as name:
        folder, ring = Path(name), SWEPT
        features, labels = ring.features.transpose(1, 0, 2).reshape(-1, ring.dim), ring.labels.T.ravel() > 0
        np.savez(folder / "records.npz", X=features, y=labels.astype(int))
        data = {"kind": "npz", "file": "records.npz"}
        scenario = {
            "topology": {"kind": "ring", "n": ring.n},
            "problem": {"kind": "logistic", "l2": ring.l2, "data": data, "partition": {"kind": "round_robin"}},
            "variants": {kind: {"algorithm": {"kind": kind, "batch": {"size": ring.batch}}} for kind in METHODS},
            "schedule": {"horizon": ring.rounds},
            "sweep": {"algorithm.eta": STEPS.tolist()},
            "seeds": SEEDS,
        }
        (folder / "sweep.yaml").write_text(json.dumps(scenario))
        command_seconds(
            "fedsim",
            "run",
            folder / "sweep.yaml",
            "seeds=1",
            "schedule.horizon=2",
            "--no-plot",
            "--folder",
            folder / "compiles",
        )
        ours = command_seconds("fedsim", "sweep", folder / "sweep.yaml", "--folder", folder / "results")
        for library in ("numpy", *["jax"] * bool(importlib.util.find_spec("jax"))):
            baseline = command_seconds("benchmarks.scripts", library, folder / "metrics.npy")
            report(f"a sweep of 240 runs, against {library}", ours[0], baseline[0])
            report("the same in wall time", ours[1], baseline[1])


@dataclass
class ExtraState:
    x: Rows
    correction: Rows


@dataclass(frozen=True)
class CustomExtra(SyncAlgorithm):
    """EXTRA, as a user would write it."""

    eta: StepSize

    async def start(self, x0: Any, f: Any, rng: Any) -> ExtraState:
        return ExtraState(x0, 0 * x0)

    async def round(self, s: ExtraState, k: int, f: Any, rng: Any) -> ExtraState:
        mixed = await Mix(s.x)
        return ExtraState(mixed - self.eta * f.gradient(s.x) - s.correction, s.correction + (s.x - mixed) / 2)


def small_runs() -> None:
    """Rounds of 20 nodes with ten parameters, each with its metrics."""
    ring = Ring(n=20, records=20, dim=10, l2=0.1, batch=0, rounds=1000)
    data = ring.features.reshape(-1, ring.dim), ring.labels.ravel()
    problem = {"kind": "logistic", "l2": ring.l2, "data": data, "partition": np.arange(400).reshape(20, 20)}
    sections = {"topology": {"kind": "ring", "n": ring.n}, "problem": problem}
    for name, method, algorithm in (
        ("gradient tracking", "gradient_tracking", {"kind": "gradient_tracking", "eta": 0.1}),
        ("custom EXTRA", "extra", CustomExtra(0.1)),
    ):
        # A hook for the times of rounds would have every observation recorded at once, unlike in a plain run.
        ours, baseline = [], []
        for _ in range(7):
            whole, first = (seconds_of_run(algorithm=algorithm, schedule={"horizon": h}, **sections) for h in (1001, 1))
            ours.append(whole - first)
            begun = time.process_time()
            ring.in_numpy(method, 0.1, 0)
            baseline.append(time.process_time() - begun)
        report(f"1,000 small rounds of {name}, against NumPy", statistics.median(ours), statistics.median(baseline))


ALL = sweep, small_runs

if __name__ == "__main__":
    for measure in ALL:
        if measure.__name__ in (sys.argv[1:] or [measure.__name__]):
            measure()
