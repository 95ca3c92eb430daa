"""Tuned studies and private rounds: `python -m benchmarks.tuned_studies [NAME ...] [--old FOLDER]`.

The names are those of `ALL`. Times are CPU seconds with workers, and without the imports of this process. The baseline
is a NumPy script with the same cells, or the version whose source is in FOLDER. The guide's `fair.yaml` is timed as a
whole command, with its imports and figures.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"  # NumPy reads it when it is imported.

import numpy as np
import yaml

import fedsim
from benchmarks import plain_studies
from fedsim.scenario.selection import Select

GUIDE = Path(__file__).resolve().parents[1] / "docs" / "guide"
MANY_RECORDS = 30_000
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


def mlp(folder: Path, **changes: Any) -> Any:
    """Tune two methods for a small network on 16 nodes, with minibatches."""
    sections = {
        "topology": {"kind": "ring", "n": 16},
        "problem": {"kind": "module", "hidden": [16], "data": {"kind": "digits", "normalise": "columns"}},
        "algorithm": {"batch": {"size": 8}},
        "select": {"metric": "loss", "trials": 12},
        "schedule": {"horizon": 60},
        "seeds": 3,
        "folder": folder / "mlp",
    }
    return fedsim.run(baselines=["decentralized_sgd", "gradient_tracking"], **sections | changes)


def seconds(folder: Path, **changes: Any) -> Any:
    """Tune two methods for the simulated time of a cluster with stragglers."""
    sections = {
        "topology": RING,
        "problem": CANCER,
        "cluster": {"compute": {"gradient_seconds": 0.01, "straggler": {"lognormal": 0.5}}, "links": {"upload": 100}},
        "select": {"to": "distance=1e-6", "cost": "cluster_seconds"},
        "schedule": {"horizon": 200},
        "seeds": 3,
        "folder": folder / "seconds",
    }
    return fedsim.run(baselines=["extra", "nids"], **sections | changes)


def network(folder: Path, **changes: Any) -> Any:
    """Tune a network on many records by its loss, without the curves of trials if this version can omit them."""
    rng = np.random.default_rng(0)
    X = rng.standard_normal((MANY_RECORDS, 30))
    np.savez(folder / "records.npz", X=X, y=(X[:, 0] * X[:, 1] + X[:, 2] > 0).astype(int))
    sections = {
        "topology": RING,
        "problem": {"kind": "module", "hidden": [32], "data": {"kind": "npz", "file": str(folder / "records.npz")}},
        "algorithm": {"batch": {"size": 16}},
        "select": {"metric": "loss"} | ({"curves": False} if hasattr(Select, "curves") else {}),
        "schedule": {"horizon": 100},
        "seeds": 1,
        "folder": folder / "network",
    }
    return fedsim.run(baselines=["decentralized_sgd"], **sections | changes)


def write_fair(folder: Path, n_rows: int | None = None) -> None:
    """Write the guide's `fair.yaml` with its method and its table, or with so many noisy copies of the table's rows."""
    from sklearn.datasets import load_breast_cancer

    for page, name in ("fair-comparison.md", "fair.yaml"), ("own-method.md", "mine.py"):
        block = re.search(rf"# file: {name}\n(.*?)```", (GUIDE / page).read_text(encoding="utf-8"), re.DOTALL)
        assert block
        (folder / name).write_text(block[1], encoding="utf-8")
    table: Any = load_breast_cancer(as_frame=True).frame  # pyright: ignore[reportAttributeAccessIssue]
    if n_rows:
        table = table.sample(n_rows, replace=True, random_state=0)
        table.iloc[:, :-1] *= np.random.default_rng(0).lognormal(0, 0.05, (n_rows, 30))
    table.to_csv(folder / "tumours.csv", index=False, float_format="%.6g")


def seconds_of_fair(folder: Path, *options: str, scenario: str = "fair.yaml") -> float:
    """Return the CPU seconds of the guide's command with this version."""
    command = [sys.executable, "-m", "fedsim", "run", scenario, *options]
    environment = os.environ | {"PYTHONPATH": str(Path(fedsim.__file__).resolve().parents[1])}
    return cpu_seconds(lambda: subprocess.run(command, cwd=folder, env=environment, check=True, capture_output=True))[0]


def fair_large(folder: Path) -> dict[str, Any]:
    """Run the guide's study on a large table, after a tiny form of it has compiled the code."""
    write_fair(folder, MANY_RECORDS)
    seconds_of_fair(folder, "--short", "select.trials=1", "schedule.horizon=2", "--folder", "warm")
    return {"seconds": seconds_of_fair(folder, "--folder", "fair"), "digest": fedsim.load(folder / "fair").digest}


def fair(folder: Path) -> dict[str, Any]:
    """Run the guide's study with one baseline, after a tiny form of it has compiled the code."""
    write_fair(folder)
    seconds_of_fair(folder, "--short", "select.trials=1", "schedule.horizon=2", "--folder", "warm")
    ours = seconds_of_fair(folder, "baselines=[nids]", "--folder", "fair")
    return {"seconds": ours, "digest": fedsim.load(folder / "fair").digest}


def cells(folder: Path, _old: Path | None) -> None:
    """Compare commands that sweep the guide's method in a file over 150 and over 15 step sizes."""
    write_fair(folder)
    method = yaml.safe_load((folder / "fair.yaml").read_text(encoding="utf-8"))["algorithm"]["kind"]

    def seconds_of(n_cells: int, name: str) -> float:
        sweep = {"algorithm.lr": np.geomspace(0.001, 0.1, n_cells).tolist()}
        sections = {"topology": RING, "problem": CANCER, "algorithm": {"kind": method}, "schedule": {"horizon": 10}}
        (folder / "cells.yaml").write_text(json.dumps(sections | {"sweep": sweep}), encoding="utf-8")
        return seconds_of_fair(folder, "--no-plot", "--folder", name, scenario="cells.yaml")

    seconds_of(2, "warm")
    few, many = seconds_of(15, "few"), seconds_of(150, "many")
    report("150 cells of a method in a file, against 15", many, few)


def fair_again(folder: Path) -> dict[str, Any]:
    """Run the guide's study, and time its unchanged repetition."""
    write_fair(folder)
    seconds_of_fair(folder, "--folder", "fair")
    return {"seconds": seconds_of_fair(folder, "--folder", "fair"), "digest": fedsim.load(folder / "fair").digest}


class Queue:
    """An executor that only does its tasks when the caller waits for one, and counts these waits."""

    def __init__(self) -> None:
        self.n_waits = 0
        self._tasks: list[Callable[[], None]] = []

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        """Queue a task."""
        future: Any = Future()
        self._tasks.append(lambda: future.set_result(function(*arguments)))
        future.done = self._wait
        return future

    def _wait(self) -> bool:
        self.n_waits += bool(self._tasks)
        while self._tasks:
            self._tasks.pop(0)()
        return True


def fair_waits(folder: Path) -> dict[str, Any]:
    """Run the guide's study on an executor."""
    write_fair(folder)
    queue = Queue()
    ours, study = cpu_seconds(lambda: fedsim.sweep(folder / "fair.yaml", folder=folder / "fair", executor=queue))
    return {"seconds": ours, "waits": queue.n_waits, "digest": study.digest}


def timed(study: Callable[..., Any], folder: Path) -> dict[str, Any]:
    """Run a study in this process."""
    ours, result = seconds_of_study(study, folder)
    return {"seconds": ours, "digest": result.digest}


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


def against_numpy(study: Callable[..., Any], repeats: int, folder: Path, _old: Path | None) -> None:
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


def against_old(name: str, measure: Callable[[Path], dict[str, Any]], folder: Path, old: Path | None) -> None:
    """Compare a study with an older version, which runs at the same time. Without one, print only the figures."""
    if old is None:
        print(json.dumps({"name": name, **measure(folder)}))
        return
    # The old version comes first in the path, so its folder must not provide the benchmarks.
    (folder / "old").mkdir()
    (folder / "old" / "fedsim").symlink_to(old.resolve() / "fedsim")
    (folder / "old" / "benchmarks").symlink_to(Path(__file__).resolve().parent)
    command = [sys.executable, "-m", "benchmarks.tuned_studies", name]
    with subprocess.Popen(command, cwd=folder / "old", stdout=subprocess.PIPE, text=True) as process:
        ours = measure(folder)
        theirs = json.loads(process.communicate()[0].splitlines()[-1])
    report(f"{name}, against the old version", ours["seconds"], theirs["seconds"])
    if "waits" in ours:
        print(f"{name}, waits for an executor in a row: {ours['waits']} against {theirs['waits']}")
    if ours["digest"] != theirs["digest"]:
        print(f"{name}: the versions have different digests")


def private(folder: Path, _old: Path | None) -> None:
    """Compare a round of DIFF2 on 500 nodes with ten records each with that of a method without privacy."""
    data = {"kind": "synthetic_classification", "samples": 10, "dim": 5, "classes": 2}

    def per_round(topology: str, rounds: int, algorithm: dict[str, Any], **sections: Any) -> float:
        def run(horizon: int) -> float:
            return cpu_seconds(
                lambda: fedsim.run(
                    topology={"kind": topology, "n": 500},
                    problem={"kind": "logistic", "l2": 0.1, "data": data},
                    algorithm=algorithm,
                    schedule={"horizon": horizon},
                    folder=folder / f"{algorithm['kind']}-{horizon}",
                    **sections,
                )
            )[0]

        run(1)  # This loads the code.
        return (run(2 + rounds) - run(2)) / rounds

    dproxsgt, fedavg = {"kind": "dproxsgt", "eta": 0.05}, {"kind": "fedavg", "lr": 0.05}
    for kind, topology, baseline in ("diff2_gossip", "ring", dproxsgt), ("diff2_gd", "server", fedavg):
        algorithm = {"kind": kind, "eta": 0.05, "restart_period": 5, "clip_grad": 1.5, "clip_diff": 1.0}
        ours = per_round(topology, 100, algorithm, privacy={"epsilon": 3, "delta": 1e-5, "trust": "local"})
        report(f"a round of {kind}, against {baseline['kind']}", ours, per_round(topology, 400, baseline))


ALL = {
    "custom": partial(against_numpy, custom, 5),
    "suite": partial(against_numpy, suite, 5),
    "paper": partial(against_numpy, paper, 1),
    "mlp": partial(against_old, "mlp", partial(timed, mlp)),
    "seconds": partial(against_old, "seconds", partial(timed, seconds)),
    "network": partial(against_old, "network", partial(timed, network)),
    "cells": cells,
    "fair": partial(against_old, "fair", fair),
    "fair_large": partial(against_old, "fair_large", fair_large),
    "fair_again": partial(against_old, "fair_again", fair_again),
    "fair_waits": partial(against_old, "fair_waits", fair_waits),
    "private": private,
}


def main() -> None:
    """Print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(ALL), metavar="NAME")
    parser.add_argument("--old", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    for name in options.names:
        with tempfile.TemporaryDirectory() as folder:
            ALL[name](Path(folder), options.old)


if __name__ == "__main__":
    main()
