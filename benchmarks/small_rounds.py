"""Small rounds of custom methods against a bare loop of NumPy: `python -m benchmarks.small_rounds [NAME ...]`.

Each method is gradient tracking on a ring of 20 nodes with ten parameters, and records the loss and the consensus error
in every round. The loop has the same formulas. Times are CPU times, and the best of several turns.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

import fedsim
from benchmarks.whole_studies import report
from fedsim import Mix, Rows
from fedsim.compression import compressed
from fedsim.compression.compressors import TopK

NODES, RECORDS, DIM, STEP, L2, KEPT = 20, 20, 10, 0.05, 0.1, 3
ROUNDS, TURNS = 1000, 7
EXTRAS = "plain", "rng.normal", "rng.shared", "clipping", "state_metrics", "top-k"
_generator = np.random.default_rng(0)
FEATURES = _generator.normal(size=(NODES, RECORDS, DIM))
LABELS = _generator.integers(2, size=(NODES, RECORDS))
TOP_K = TopK(k=KEPT)


@dataclass
class State:
    x: Rows
    y: Rows
    g: Rows


@dataclass(frozen=True)
class Tracking(fedsim.SyncAlgorithm):
    """Gradient tracking, with one of the `EXTRAS`."""

    extra: str

    async def start(self, x0: Any, f: Any, rng: Any) -> State:
        g = f.gradient(x0)
        return State(x0, g, g)

    async def round(self, s: State, k: int, f: Any, rng: Any) -> State:
        step = STEP * rng.shared().random() if self.extra == "rng.shared" else STEP
        x = await Mix(s.x) - step * s.y
        g = f.gradient(x)
        if self.extra == "rng.normal":
            g = g + 0.01 * rng.normal(DIM)
        if self.extra == "clipping":
            g = clipped(g)
        sent = compressed(TOP_K, s.y, rng) if self.extra == "top-k" else s.y
        return State(x, await Mix(sent) + g - s.g, g)


class ReportingTracking(Tracking):
    def state_metrics(self, s: State, f: Any) -> dict[str, torch.Tensor]:
        return {"tracker": s.y.square().sum(dim=1)}


def clipped(g: torch.Tensor) -> torch.Tensor:
    """Return the rows with norms of at most 1/2."""
    return g * (0.5 / g.norm(dim=1, keepdim=True)).clamp(max=1)


def simulated(extra: str, rounds: int) -> float:
    """Return the last loss of a run of fedsim."""
    parts = np.arange(NODES * RECORDS).reshape(NODES, RECORDS)
    problem = {"kind": "logistic", "l2": L2, "data": (FEATURES.reshape(-1, DIM), LABELS.ravel()), "partition": parts}
    with tempfile.TemporaryDirectory() as folder:
        result = fedsim.run(
            topology={"kind": "ring", "n": NODES},
            problem=problem,
            algorithm=(ReportingTracking if extra == "state_metrics" else Tracking)(extra),
            schedule={"horizon": rounds},
            record={"metrics": ["loss", "consensus"]},
            folder=f"{folder}/run",
        )
        return result.last("loss")


def bare(extra: str, rounds: int) -> float:
    """Return the last loss of the loop."""
    signed = FEATURES * (2 * LABELS - 1)[..., None]
    identity = np.eye(NODES)
    mixing = (identity + np.roll(identity, 1, 0) + np.roll(identity, -1, 0)) / 3
    generator = np.random.default_rng(0)

    def gradient(x: np.ndarray) -> np.ndarray:
        slopes = 1 / (1 + np.exp(signed @ x[..., None]))
        return L2 * x - (slopes.mT @ signed)[:, 0] / RECORDS

    x = np.zeros((NODES, DIM))
    y = g = gradient(x)
    rows = []
    for _ in range(rounds):
        x = mixing @ x - (STEP * generator.random() if extra == "rng.shared" else STEP) * y
        new = gradient(x)
        if extra == "rng.normal":
            new = new + 0.01 * generator.normal(size=new.shape)
        if extra == "clipping":
            new = new * np.minimum(0.5 / np.linalg.norm(new, axis=1, keepdims=True), 1)
        if extra == "top-k":
            sizes = np.abs(y)
            y = np.where(sizes >= np.partition(sizes, -KEPT, axis=1)[:, -KEPT, None], y, 0)
        y = mixing @ y + new - g
        g = new
        mean = x.mean(axis=0)
        loss = np.logaddexp(0, -(signed @ mean)).mean() + L2 / 2 * mean @ mean
        rows.append([float(loss), float(np.square(x - mean).sum() / NODES)])
        if extra == "state_metrics":
            rows[-1].append(float(np.square(y).sum() / NODES))
    return rows[-1][0]


def seconds(work: Callable[[], object]) -> float:
    """Return the CPU seconds of a call."""
    begun = time.process_time()
    work()
    return time.process_time() - begun


def measure(extra: str) -> None:
    """Print the ratio for the rounds of one method, and its fixed cost of a run."""
    if not extra.startswith("rng"):
        assert abs(simulated(extra, 20) - bare(extra, 20)) < 1e-6
    works = partial(simulated, extra, 1), partial(simulated, extra, ROUNDS + 1), partial(bare, extra, ROUNDS)
    fixed, whole, loop = np.min([list(map(seconds, works)) for _ in range(TURNS)], axis=0)
    report(f"{ROUNDS:,} small rounds of a custom method ({extra}), against NumPy", whole - fixed, loop)
    if extra == "plain":
        report("a warm run of one round, against one round of that loop", fixed, loop / ROUNDS)


if __name__ == "__main__":
    for name in sys.argv[1:] or EXTRAS:
        measure(name)
