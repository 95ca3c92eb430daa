"""The error of private methods on graphs, relative to a trusted server: `python -m benchmarks.pairwise_noise`.

The task is a logistic regression with 10 parameters and 16,384 records on 64 unlike nodes, under (3, 1e-5)-DP. The
error is the squared gradient of the objective at the nodes' last models. Each variant tunes its decaying step.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import fedsim

N_NODES, DIM = 64, 10
N_DISTINCT, N_COPIES = 16, 16  # records of a node
SERVER = "trusted server"
GRAPHS = {
    "torus": {"kind": "torus", "rows": 8, "columns": 8},
    "expander": {"kind": "random_regular", "n": N_NODES, "degree": 4, "seed": 1},
}


def records() -> tuple[np.ndarray, np.ndarray]:
    """Return rows of norm 1, whose mean differs between the nodes, and labels of -1 or 1. Both are ordered by node."""
    rng = np.random.default_rng(3)
    rows = rng.normal(size=(N_NODES, N_DISTINCT, DIM)) + 0.5 * rng.normal(size=(N_NODES, 1, DIM))
    rows = (rows * np.logspace(0, -0.7, DIM)).reshape(-1, DIM)
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    uniform = rng.random(len(rows))
    probabilities = 1 / (1 + np.exp(-rows @ (2 * rng.normal(size=DIM))))
    return rows, np.where(uniform < probabilities, 1, -1)


ROWS, LABELS = records()


def error(models: Any) -> float:
    signed = ROWS * LABELS[:, None]
    slopes = (np.tanh(np.asarray(models) @ signed.T / 2) - 1) / 2
    return float(np.square(slopes @ signed / len(signed)).sum(axis=1).mean())


def final_errors(table: Path, period: int) -> pd.DataFrame:
    """Return the mean error of each variant over 48 seeds, and its standard error."""
    step = {"kind": "cosine", "from": 1.0}
    method = {"eta": step, "restart_period": period, "clip_grad": 1.0, "clip_diff": 0.25}
    variants = {SERVER: {"topology": {"kind": "server", "n": N_NODES}, "algorithm": {"kind": "diff2_gd", **method}}}
    for name, graph in GRAPHS.items():
        for trust in ("local", "pairwise"):
            variants[f"{name}, {trust}"] = {"topology": graph, "privacy.trust": trust}
    study = fedsim.sweep(
        topology=GRAPHS["torus"],
        problem={
            "kind": "logistic",
            "data": {"kind": "csv", "file": str(table), "label": "label", "drop": ["node"]},
            "partition": {"kind": "column", "column": "node"},
        },
        algorithm={"kind": "diff2_gossip", "gossip": "auto", **method},
        privacy={"epsilon": 3, "delta": 1e-5},
        schedule={"horizon": 200},
        record={"every": 200, "metrics": ["loss"], "scores": {"error": {"function": error, "best": "lowest"}}},
        variants=variants,
        sweep={"algorithm.eta.from": [1.6, 2.6, 4.3, 7, 11, 18, 30]},
        select={"metric": "error", "seeds": list(range(100, 106))},
        seeds=48,
        folder=table.with_name(f"period-{period}"),
    )
    finals = study.metrics.groupby(["variant", "seed"], sort=False)["error"].last()
    errors = finals.groupby("variant", sort=False).agg(["mean", "sem"])
    errors["step"] = [choice["cell"]["algorithm.eta.from"] for choice in study.facts["select"]["choices"]]
    return errors


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "records.csv")
        frame = pd.DataFrame(ROWS).add_prefix("x").assign(label=LABELS, node=np.arange(len(ROWS)) // N_DISTINCT)
        frame.loc[frame.index.repeat(N_COPIES)].to_csv(file, index=False)
        for period in (1, 4):
            errors = final_errors(file, period)
            errors["ratio"] = errors["mean"] / errors["mean"].iloc[0]
            print(f"restart_period: {period}\n{errors.to_string(float_format='{:.3g}'.format)}", flush=True)
