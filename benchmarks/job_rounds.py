"""A rank's round against a plain mpi4py script: `mpirun -n 4 python -m benchmarks.job_rounds`.

Both run decentralised SGD on a ring, with one node in each process and a diagonal quadratic. The script uses NumPy, and
records nothing. A time is the CPU time of a round, as a mean over the ranks, and the best of several turns. Polls that
find a transfer unfinished are left out on both sides, so the ranks need no cores of their own.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import numpy as np
from mpi4py import MPI

import fedsim
from fedsim.parallel.mpi import MpiTransport
from fedsim.runtime.play import Simulation

WORLD = MPI.COMM_WORLD
STEP, TURNS = 0.01, 3
# The number of parameters, whether every round is observed, and the number of rounds.
CASES = (1000, False, 1500), (1000, True, 500), (1_000_000, False, 20)


class Clock:
    """The CPU time of this thread, without polling."""

    def __init__(self) -> None:
        self._polling_seconds = 0.0

    def __call__(self) -> float:
        return time.thread_time() - self._polling_seconds

    def wait(self, is_complete: Callable[[], bool]) -> None:
        """Wait for transfers. Only the poll that completes them counts."""
        first_poll_at = last_poll_at = time.thread_time()
        while not is_complete():
            time.sleep(20e-6)
            last_poll_at = time.thread_time()
        self._polling_seconds += last_poll_at - first_poll_at


CLOCK = Clock()


def plain_seconds(dim: int, rounds: int) -> float:
    """Return the time of a round of the script."""
    curvature, centre = np.random.default_rng(WORLD.rank).uniform(size=(2, dim))
    x, from_left, from_right = np.zeros((3, dim))
    left, right = (WORLD.rank - 1) % WORLD.size, (WORLD.rank + 1) % WORLD.size
    started = CLOCK()
    for _ in range(rounds):
        x = x - STEP * (curvature * (x - centre))
        receives = [WORLD.Irecv(from_left, left), WORLD.Irecv(from_right, right)]
        CLOCK.wait(partial(MPI.Request.Testall, [*receives, WORLD.Isend(x, left), WORLD.Isend(x, right)]))
        x = (from_left + x + from_right) / 3
    return (CLOCK() - started) / rounds


def loop_seconds(dim: int, observes_all: bool, rounds: int) -> float:
    """Return the time of the loop of `fedsim.run`, with its first and last observation."""
    times = []

    def timed(simulation: Simulation, run: Callable[[Simulation], Any] = Simulation.run) -> Any:
        started = CLOCK()
        ending = run(simulation)
        times.append(CLOCK() - started)
        return ending

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(Simulation, "run", timed),
        mock.patch.object(MpiTransport, "_poll", CLOCK.wait),
    ):
        fedsim.run(
            topology={"kind": "ring", "n": WORLD.size},
            problem={"kind": "quadratic", "dim": dim, "shape": "diagonal"},
            algorithm={"kind": "decentralized_sgd", "eta": STEP},
            schedule={"horizon": rounds},
            record={} if observes_all else {"every": rounds},
            folder=WORLD.bcast(folder),
        )
        WORLD.Barrier()
    return times[0]


def best(measure: Callable[[], float]) -> float:
    return min(WORLD.allreduce(measure()) / WORLD.size for _ in range(TURNS))


def main() -> None:
    """Print the table."""
    lines = ["| parameters | observations | script, us | fedsim, us | ratio |", "|---|---|---|---|---|"]
    for dim, observes_all, rounds in CASES:
        plain = best(partial(plain_seconds, dim, rounds))
        whole = best(partial(loop_seconds, dim, observes_all, 1 + rounds))
        ours = (whole - best(partial(loop_seconds, dim, observes_all, 1))) / rounds
        observations = "in every round" if observes_all else "rare"
        lines.append(f"| {dim:,} | {observations} | {plain * 1e6:.0f} | {ours * 1e6:.0f} | {ours / plain:.1f} |")
    if WORLD.rank == 0:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
