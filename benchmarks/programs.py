"""Measures the local solves of a `Program` against plain cvxpy, the growth with the nodes, and the default metrics.

    python -m benchmarks.programs

All figures are medians of the CPU time of interleaved runs.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import cvxpy as cp
import numpy as np
import torch

import fedsim

REPEATS = 5
SOLVES = 100
RNG = np.random.default_rng(0)
A, C, TARIFF = RNG.normal(size=(20, 10)), RNG.normal(size=(6, 10)), RNG.uniform(0.2, 0.4, 24)


def generator(node: int, p: Any) -> tuple:
    return (1 + node % 5) * p**2 + node % 3 * p, [p >= 0.2, p <= 2], [cp.Zero(p - 1)]


def polytope(node: int, x: Any) -> tuple:
    return cp.sum_squares(A @ x - node), [C @ x <= 0.2]


def vehicle(node: int, u: Any) -> tuple:
    return TARIFF @ u, [u >= 0, u <= 4, cp.sum(u) >= 10 + node % 7], [u <= 1]


def semidefinite(node: int, X: Any) -> tuple:
    return cp.norm1(cp.diag(X) - A[node % 20, :5]), [X == X.T, X >> 0, X[0, 1] >= 0.1]


CASES = {generator: 1, polytope: 10, vehicle: 24, semidefinite: (5, 5)}


def seconds(*functions: Callable[[], Any]) -> np.ndarray:
    """Return the median CPU time of each function, without its first call."""
    times = np.empty((REPEATS + 1, len(functions)))
    for repeat, index in np.ndindex(times.shape):
        start = time.process_time()
        functions[index]()
        times[repeat, index] = time.process_time() - start
    return np.median(times[1:], axis=0)


def solves(local: Callable[..., tuple], shape: Any) -> np.ndarray:
    """Return the time of a solve in fedsim, and in a loop that keeps a parametrised problem with the same solver."""
    program, x = fedsim.Program(local, 1, shape), cp.Variable(shape)
    cost, own, *coupled = local(0, x)
    w = cp.Variable(x.shape) if coupled else x
    own += [each.expr == w if isinstance(each, cp.Zero) else each.expr <= w for part in coupled for each in part]
    q = cp.Parameter(x.shape)
    problem = cp.Problem(cp.Minimize(cost + cp.sum(cp.multiply(q, w)) + cp.sum_squares(w) / 2), own)
    points = RNG.normal(size=(SOLVES, program.dim))

    def plain() -> None:
        for point in points:
            q.value = (1 if coupled else -1) * point[: x.size].reshape(x.shape)
            problem.solve(solver=cp.CLARABEL)

    return seconds(partial(program.prox, torch.from_numpy(points), 1.0, np.zeros(SOLVES, np.int64)), plain) / SOLVES


def run(local: Callable[..., tuple], n: int, rounds: int, every: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        fedsim.run(
            problem=fedsim.Program(local, n, CASES[local]),
            topology={"kind": "ring", "n": n},
            algorithm={"kind": "admm"},
            schedule={"horizon": rounds},
            record={"every": every},
            folder=folder,
        )


def main() -> None:
    for local, shape in CASES.items():
        own, plain = solves(local, shape)
        short, long, observed = seconds(*(partial(run, local, 10, *more) for more in [(5, 5), (45, 45), (45, 1)]))
        row, one_round = (observed - long) / 44, (long - short) / 40
        print(
            f"{local.__name__}: a solve takes {own * 1e6:.0f} us, or {own / plain:.2f} of plain cvxpy."
            f" A row of metrics takes {row / one_round:.2f} rounds"
        )
    small, large = seconds(*(partial(run, generator, n, 50, 50) for n in (10, 100)))
    print(f"a whole run with 100 generators takes {large / small / 10:.2f} of the time of 10, for each node and round")


if __name__ == "__main__":
    main()
