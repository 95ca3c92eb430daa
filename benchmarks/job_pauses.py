"""A job with random pauses against its prediction: `mpirun -n 4 python -m benchmarks.job_pauses`, or with torchrun.

The nodes of a path sleep for the times that the simulated cluster samples for their gradients. So the real and the
predicted time only differ by what the processes wait for, and by fedsim's own work.
"""

from __future__ import annotations

import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from fedsim.cluster.stragglers import mean_slowdowns
from fedsim.parallel.collectives import connected

# With this seed, a barrier in every round would take 1.37 times as long. The mean over seeds is 1.12.
SEED, ROUNDS = 7, 40
GRADIENT_SECONDS, PROBABILITY, FACTOR = 0.02, 0.15, 30.0


def gradient_seconds(nodes: np.ndarray, k: int) -> np.ndarray:
    """Return the simulated time of these nodes' gradients in round k."""
    n_earlier = np.full(nodes.max() + 1, k)  # by node number
    return GRADIENT_SECONDS * mean_slowdowns(SEED, nodes, n_earlier, np.ones_like(nodes), 0.0, PROBABILITY, FACTOR)


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class PausingSGD(fedsim.SyncAlgorithm):
    """Decentralised SGD, whose gradients take their simulated time."""

    folder: str

    async def start(self, x0: Any, f: Any, rng: Any) -> State:
        return State(x0)

    async def round(self, s: State, k: int, f: Any, rng: Any) -> State:
        if Path(self.folder, "run.json").exists():  # Before the run, fedsim tries the class.
            time.sleep(gradient_seconds(f.nodes, k).sum())
        return State(await fedsim.Mix(s.x - 0.01 * f.gradient(s.x)))


def main() -> None:
    """Print the times with rare observations, and with one in every round, which acts as a barrier."""
    transport = connected()
    compute = {"gradient_seconds": GRADIENT_SECONDS, "straggler": {"probability": PROBABILITY, "factor": FACTOR}}
    lines = ["| observations | predicted, s | measured, s | ratio |", "|---|---|---|---|"]
    for name, every in (("rare", ROUNDS), ("in every round", 1)):
        with tempfile.TemporaryDirectory() as own_folder:
            folder = transport.broadcast_object(own_folder)
            result = fedsim.run(
                topology={"kind": "path", "n": transport.size},
                problem={"kind": "quadratic", "dim": 10, "shape": "diagonal"},
                algorithm=PausingSGD(folder),
                cluster={"compute": compute, "links": {"upload": 1000}},
                schedule={"horizon": ROUNDS},
                record={"every": every},
                seed=SEED,
                folder=folder,
            )
            predicted, measured = result.metrics[["cluster_seconds", "wall_seconds"]].iloc[-1]
            transport.barrier()
        lines.append(f"| {name} | {predicted:.1f} | {measured:.1f} | {measured / predicted:.2f} |")
    if transport.rank == 0:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
