"""Time and memory for raw tables: `python -m benchmarks.raw_tables`.

It compares `predict` on a million rows with 20 columns with a pipeline of scikit-learn, and the loading of 100 CSV
files with that of their joined file. Times are the best of three, in CPU seconds. Memory is the peak of NumPy's and
Python's allocations during the call. It also compares `fedsim predict --proba` with the plain command, without imports.
"""

from __future__ import annotations

import tempfile
import time
import timeit
import tracemalloc
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import fedsim
from fedsim.cli.models import predict


def table(n_rows: int, n_texts: int) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(rng.normal(50, 10, (n_rows, 20 - n_texts)).round(3)).add_prefix("x")
    texts = {f"t{k}": rng.choice(["north", "east", "south", "west"], n_rows) for k in range(n_texts)}
    return frame.assign(**texts, y=frame.x0 + rng.normal(size=n_rows).round(3))


def one_round(file: str, n: int, kind: str = "ridge") -> Any:
    data = {"kind": "csv", "file": file, "label": "y", "normalise": "columns", "bias": True}
    return fedsim.run(
        topology={"kind": "ring", "n": n},
        problem={"kind": kind, "l2": 0.01, "penalise_bias": False, "data": data},
        algorithm={"kind": "dproxsgt", "eta": 0.1},
        schedule={"horizon": 1},
    )


def seconds(work: Callable[[], Any]) -> float:
    return min(timeit.repeat(work, timer=time.process_time, number=1, repeat=3))


def megabytes(work: Callable[[], Any]) -> float:
    tracemalloc.start()
    work()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak / 1e6


def main() -> None:
    for n_texts in (0, 5):
        train, rows = table(2000, n_texts), table(10**6, n_texts).drop(columns="y")
        train.to_csv("train.csv", index=False)
        encoder = make_column_transformer((OneHotEncoder(), list(rows.filter(like="t"))), remainder="passthrough")
        pipeline = make_pipeline(*([encoder] if n_texts else []), StandardScaler(), Ridge())
        models = one_round("train.csv", 4), pipeline.fit(train[rows.columns], train.y)
        for measure in (seconds, megabytes):
            ours, theirs = (measure(partial(model.predict, rows)) for model in models)
            print(
                f"predict, {n_texts} text columns: {ours:.3g} / {theirs:.3g} {measure.__name__} = {ours / theirs:.2f}"
            )

    table(10**6, 0).to_csv("rows.csv", index=False)
    for n_classes in (2, 10):
        train = table(2000, 0)
        train.assign(y=pd.qcut(train.y, n_classes, labels=False).map("class {}".format)).to_csv(
            "train.csv", index=False
        )
        command = partial(predict, one_round("train.csv", 4, "multinomial").folder, Path("rows.csv"), Path("out.csv"))
        ours, plain = seconds(partial(command, proba=True)), seconds(command)
        print(f"--proba with {n_classes} classes: {ours:.3g} / {plain:.3g} seconds = {ours / plain:.2f}")

    joined = table(50_000, 1)
    joined.to_csv("joined.csv", index=False)
    for node in range(100):
        joined[node::100].to_csv(f"site{node}.csv", index=False)
    ours, theirs = (seconds(partial(one_round, file, 100)) for file in ("site{node}.csv", "joined.csv"))
    print(f"100 CSV files against their joined file: {ours:.3g} / {theirs:.3g} seconds = {ours / theirs:.1f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        main()
