"""Rounds over an imperfect channel against NumPy loops with a sparse matrix, and the memory of the channel.

    python -m benchmarks.channels

Decentralised SGD runs on a torus of 100 nodes with 1,000 parameters. The loops draw their faults for each arc.
"""

from __future__ import annotations

import os
import tempfile
import tracemalloc
from collections.abc import Callable
from itertools import count
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
from scipy.sparse import csr_array

import fedsim
from benchmarks.in_turn import fastest

SIDE, DIM, ETA = 10, 1000, 0.05
N = SIDE**2
NOISE, DROP, LONGEST = 0.01, 0.1, 3
CHANNELS = {"noise": {"noise": NOISE}, "drops": {"drop": DROP}, "delays": {"delay": {"max": LONGEST}}}
RNG = np.random.default_rng(0)
CURVATURES, CENTRES = RNG.uniform(0.5, 2, (N, DIM)), RNG.normal(size=(N, DIM))
SCENARIO: dict[str, Any] = {
    "topology": {"kind": "torus", "rows": SIDE, "columns": SIDE},
    "problem": {"kind": "quadratic", "shape": "diagonal", "dim": DIM, "condition": 4},
    "algorithm": {"kind": "decentralized_sgd", "eta": ETA},
}


def plain_round(fault: str) -> Callable[[], None]:
    """Return a function that computes the next round in NumPy."""
    grid = np.arange(N).reshape(SIDE, SIDE)
    senders = np.stack([np.roll(grid, shift, axis).ravel() for shift in (1, -1) for axis in (0, 1)], axis=1).ravel()
    arcs = np.arange(len(senders))
    weights = csr_array((np.full(len(arcs), 0.2), (arcs // 4, arcs)))
    x, last, history = np.zeros((N, DIM)), np.zeros((len(arcs), DIM)), np.zeros((LONGEST + 1, N, DIM))
    rounds = count()

    def next_round() -> None:
        nonlocal x
        k = next(rounds)
        half = x - ETA * CURVATURES * (x - CENTRES)
        if fault == "noise":
            received = half[senders] + NOISE * RNG.standard_normal(last.shape)
        elif fault == "drops":
            arrives = RNG.random(len(arcs)) >= DROP
            last[arrives] = half[senders[arrives]]
            received = last
        else:  # This only samples the age of each value, which is less work than a queue.
            history[k % len(history)] = half
            received = history[(k - RNG.integers(len(history), size=len(arcs))) % len(history), senders]
        x = 0.2 * half + weights @ received

    return next_round


def megabytes_by_round(channel: dict[str, Any]) -> dict[float, float]:
    """Return the memory that NumPy and Python hold at some observations of a run."""
    held = {}

    def progress(_name: str, now: float, _horizon: float, _row: object) -> None:
        held[now] = tracemalloc.get_traced_memory()[0] / 1e6

    tracemalloc.start()
    with tempfile.TemporaryDirectory() as folder:
        sections = {"schedule": {"horizon": 120}, "record": {"every": 40, "metrics": ["consensus"]}}
        fedsim.run(SCENARIO | sections, channel=channel, folder=f"{folder}/run", progress=progress)
    tracemalloc.stop()
    return {k: megabytes - held[0] for k, megabytes in held.items() if k}


def main() -> None:
    for fault, channel in CHANNELS.items():
        ours, plain = fastest([plain_round(fault)], 40, channel=channel, **SCENARIO)
        print(f"{fault}: {ours:.3g} ms, NumPy {plain:.3g} ms, ratio {ours / plain:.2f}")
    held = megabytes_by_round(CHANNELS["noise"] | CHANNELS["drops"] | CHANNELS["delays"])
    print("memory with all three:", ", ".join(f"{size:.1f} MB in round {k:g}" for k, size in held.items()))


if __name__ == "__main__":
    main()
