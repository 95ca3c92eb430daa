"""Function values, sparse records and changing graphs: `python -m benchmarks.side_paths`.

Each figure is the median ratio of the CPU times of a round, over interleaved pairs.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from scipy import sparse

from benchmarks.whole_studies import seconds_of_run

RECORDS, DIM, BATCH, STEPS, DIRECTIONS = 40, 20, 8, 10, 20


def round_of(rounds: int, **sections: Any) -> float:
    """Return the CPU seconds of a round, without the start of the run."""
    whole, first = (seconds_of_run(schedule={"horizon": horizon}, **sections) for horizon in (rounds + 1, 1))
    return (whole - first) / rounds


def compare(what: str, ours: Callable[[], float], baseline: Callable[[], float]) -> None:
    """Print the median ratio. The first pair only loads the code."""
    _, *ratios = (ours() / baseline() for _ in range(4))
    print(f"{what:<72}{statistics.median(ratios):6.2f}", flush=True)


def logistic(n: int) -> dict[str, Any]:
    """Return a small logistic regression for n nodes."""
    rng = np.random.default_rng(0)
    data = rng.standard_normal((n * RECORDS, DIM)), rng.integers(2, size=n * RECORDS)
    return {"kind": "logistic", "l2": 0.05, "data": data}


def fedzo_in_numpy(n: int, rounds: int = 20) -> float:
    """Return the CPU seconds of a round of FedZO on minibatches."""
    features, labels = logistic(n)["data"]
    signed = (features * (2 * labels - 1)[:, None]).reshape(n, RECORDS, DIM)
    rng = np.random.default_rng(0)
    x = np.zeros((n, DIM))
    begun = time.process_time()
    for _ in range(rounds):
        for _ in range(STEPS):
            batch = signed[np.arange(n)[:, None], rng.integers(RECORDS, size=(n, BATCH))]
            directions = rng.standard_normal((n, DIRECTIONS, DIM))
            points = np.concatenate([x[:, None], x[:, None] + 0.01 * directions], 1)
            values = np.logaddexp(0, -points @ batch.transpose(0, 2, 1)).mean(2) + 0.025 * (points**2).sum(2)
            x = x - ((values[:, 1:] - values[:, :1])[:, None] @ directions)[:, 0] / DIRECTIONS
        x[:] = x.mean(0)
    return (time.process_time() - begun) / rounds


def private_round(n_records: int) -> float:
    """Return the CPU seconds of a round of DIFF2 on sparse records with 5,000 features."""
    features = sparse.random(n_records, 5000, density=0.004, format="csr", random_state=np.random.default_rng(0))
    return round_of(
        60,
        topology={"kind": "ring", "n": 10},
        problem={"kind": "logistic", "l2": 0.05, "data": (features, np.arange(n_records) % 2)},
        algorithm={"kind": "diff2_gossip", "eta": 0.05, "restart_period": 5, "clip_grad": 1, "clip_diff": 1},
        privacy={"epsilon": 3, "delta": 1e-5, "trust": "local", "secure_noise": False},
    )


def main() -> None:
    """Print the ratios."""
    optimiser = {"kind": "sgd", "step": 0.01}
    fedzo = {"kind": "fedzo", "local_steps": STEPS, "batch": {"size": BATCH}, "optimiser": optimiser}
    for n in 16, 160:
        ours = partial(round_of, 20, topology={"kind": "server", "n": n}, problem=logistic(n), algorithm=fedzo)
        compare(f"fedzo on minibatches, {n} nodes, against NumPy", ours, partial(fedzo_in_numpy, n))
    compare("DIFF2 on 3,300 sparse records, against 3,400", partial(private_round, 3300), partial(private_round, 3400))
    for n in 12, 120:
        sections = {"topology": {"kind": "ring", "n": n}, "problem": logistic(n)}
        fixed = partial(round_of, 1000, algorithm={"kind": "dproxsgt", "eta": 0.05}, **sections)
        compare(f"matchings, {n} nodes, against fixed weights", partial(fixed, mixing={"kind": "matchings"}), fixed)


if __name__ == "__main__":
    main()
