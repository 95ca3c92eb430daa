"""Runs without a section `record`, against plain scripts: `python -m benchmarks.defaults [NAME ...] [--scale 10]`.

Each case is timed as a call in a warm process, and as a whole command with its imports and figures. Both read the
data. Times are the lowest CPU times of interleaved turns. `--scale` multiplies the records.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import tempfile
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"  # NumPy reads it when it is imported.

import numpy as np
import pandas as pd
from scipy.ndimage import gaussian_filter

import fedsim
from benchmarks import plain_defaults as plain
from benchmarks.whole_studies import command_seconds, report

SGD = {"kind": "decentralized_sgd", "eta": plain.STEP}
MINIBATCHES = SGD | {"batch": {"size": plain.BATCH}}


def write_a9a(file: Path, n: int, rng: np.random.Generator) -> None:
    X = (rng.random((n, 123)) < 0.113).astype(float)
    np.savez(file, X=X, y=(X @ rng.normal(size=123) / 2 + rng.logistic(size=n) > 0).astype(int))


def write_images(file: Path, n: int, rng: np.random.Generator) -> None:
    patterns = gaussian_filter(rng.normal(size=(50, 28, 28)), (0, 2, 2)).reshape(50, 784)
    y = rng.integers(10, size=n)
    X = 0.8 * patterns[y] + rng.normal(size=(n, 40)) @ patterns[10:] / 4
    np.savez(file, X=np.clip(X / X.std() - 0.5, 0, 1), y=y)


def write_table(levels: tuple[int, ...], width: int, file: Path, n: int, rng: np.random.Generator) -> None:
    table = pd.DataFrame((rng.normal(size=(n, width)) + rng.normal(size=(n, 1))).round(3)).add_prefix("x")
    margin = table.to_numpy() @ rng.normal(size=width) / width**0.5
    for count in levels:
        codes = rng.integers(count, size=n)
        table[f"of {count}"] = [f"level {code}" for code in codes]
        margin += rng.normal(size=count)[codes] / 2
    table.assign(y=(margin + rng.logistic(size=n) > 0).astype(int)).to_csv(file, index=False)


# For each name: the function that writes the data, the records, the nodes, the rounds, the problem and the method.
CASES: dict[str, tuple[Any, ...]] = {
    "a9a": (write_a9a, 32_000, 64, 3000, {"kind": "logistic", "l2": plain.L2}, MINIBATCHES),
    "images": (write_images, 6000, 50, 600, {"kind": "multinomial", "l2": plain.L2}, MINIBATCHES),
    "perceptron": (write_images, 6000, 50, 300, {"kind": "module", "hidden": [plain.HIDDEN]}, MINIBATCHES),
    "categories": (
        partial(write_table, (50, 250, 500), 4),
        12_000,
        20,
        1000,
        {"kind": "logistic", "l2": plain.L2},
        SGD,
    ),
    "answer": (partial(write_table, (), 20), 2000, 8, None, {"kind": "logistic", "l2": 0.01}, None),
}


def seconds_of_call(call: Callable[[], object]) -> float:
    start = time.process_time()
    with contextlib.redirect_stderr(io.StringIO()):
        call()
    return time.process_time() - start


def compare(title: str, ours: Callable[[], float], theirs: Callable[[], float], turns: int) -> None:
    report(title, *map(min, zip(*[(ours(), theirs()) for _ in range(turns)], strict=True)))


def measure(name: str, scale: int, turns: int, folder: Path) -> None:
    write, n_records, n, rounds, problem, method = CASES[name]
    file = folder / ("data.csv" if isinstance(write, partial) else "data.npz")
    write(file, scale * n_records, np.random.default_rng(0))
    data = {"file": str(file), **({"label": "y"} if file.suffix == ".csv" else {"task": "classification"})}
    task = {"topology": {"kind": "ring", "n": n}, "problem": problem | {"data": data}}

    def run(scenario: dict[str, Any]) -> Any:
        return fedsim.run(scenario, folder=folder / uuid.uuid4().hex)

    def call(scenario: dict[str, Any]) -> float:
        return seconds_of_call(partial(run, scenario))

    def command(scenario: dict[str, Any]) -> float:
        (folder / "task.yaml").write_text(json.dumps(scenario), encoding="utf-8")
        return command_seconds("fedsim", "run", folder / "task.yaml", "--folder", folder / uuid.uuid4().hex)[0]

    def against_script(title: str, scenario: dict[str, Any], script: str) -> None:
        arguments = str(file), n, rounds or 0
        of_call = partial(seconds_of_call, partial(getattr(plain, script), *arguments))
        compare(f"{title}, call", partial(call, scenario), of_call, turns)
        words = "benchmarks.plain_defaults", script, *arguments
        compare(f"{title}, command", partial(command, scenario), lambda: command_seconds(*words)[0], turns)

    if rounds:
        call(task | {"algorithm": method, "schedule": {"horizon": 2}})  # This compiles the code.
        against_script(name, task | {"algorithm": method, "schedule": {"horizon": rounds}}, name)
        return
    for kind, clock in ("dadao", "time"), ("dproxsgt", "round"):
        scenario = task | {"algorithm": {"kind": kind}}
        # The same rounds and rows, but no test.
        fixed = {"schedule": {"horizon": run(scenario).last(clock)}, "record": {"spacing": {clock: 1.05}}}
        compare(f"{kind} without a horizon, against one", partial(call, scenario), partial(call, scenario | fixed), 9)
        against_script(f"{kind} against scikit-learn", scenario, "pooled_fit")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(CASES), metavar="NAME")
    parser.add_argument("--scale", type=int, default=1)
    parser.add_argument("--turns", type=int, default=2)
    options = parser.parse_args()
    for name in options.names:
        with tempfile.TemporaryDirectory() as temporary:
            measure(name, options.scale, options.turns, Path(temporary))
