"""Events per second in `fedsim.run`, and scripts that do the same, in turn.

    python -m benchmarks.events            the ratios (a minute)
    python -m benchmarks.events --table    events per second by n and dim, and the bandwidth of a copy

One thread. `benchmarks.growth` measures up to a million nodes.
"""

from __future__ import annotations

import argparse
import math
import os
import time
from collections.abc import Callable

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch

from benchmarks.in_turn import fastest
from fedsim.algorithms.dadao import DADAO
from fedsim.api.problem import Problem
from fedsim.data.table import Data
from fedsim.parallel.machine import prepare
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.problems.networks.module import ModuleProblem
from fedsim.topology.topology import Topology

GRADIENTS = 1 / 3
"""Share of the events that are gradients."""
Script = tuple[Callable[[], object], int]  # a function, and the number of events that a call computes
ROUNDS = 50  # parts of a turn, each of which is one call of the script


def circulant(n: int, degree: int = 4) -> Topology:
    """A ring with chords."""
    edges = {tuple(sorted((i, (i + step) % n))) for step in range(1, degree // 2 + 1) for i in range(n)}
    return Topology.from_edges(f"circulant {n}", n, sorted(edges), order="given")


def least_squares(n: int, dim: int, records: int = 20) -> LeastSquares:
    """Random records, as many on every node."""
    rng = np.random.default_rng(0)
    features = rng.normal(size=(n * records, dim)) / math.sqrt(dim) + np.tile(np.eye(records, dim), (n, 1))
    labels = rng.normal(size=n * records)
    data = Data(features, labels, {}, "random", "regression", (), tuple(f"x{c}" for c in range(dim)))
    return LeastSquares(data, list(np.arange(n * records).reshape(n, records)))


def diagonal(n: int, dim: int) -> Quadratic:
    """Quadratics whose data is O(dim) per node."""
    rng = np.random.default_rng(0)
    return Quadratic(rng.uniform(1.0, 4.0, (n, dim)), rng.normal(size=(n, dim)))


def rates(problem: Problem, events: int, scripts: list[Script], gradients: float = GRADIENTS) -> list[float]:
    """Return the events per second of DADAO in `fedsim.run`, and those of the scripts.

    Args:
        problem: its nodes form a circulant graph.
        events: expected number of events in a turn of the run.
        scripts: the scripts, which run in turn with fedsim.
        gradients: share of the events that are gradients.
    """
    per_time = problem.n / gradients
    times = fastest(
        [script for script, _ in scripts],
        ROUNDS,
        unit=events / ROUNDS / per_time,
        problem=problem,
        topology=circulant(problem.n),
        algorithm=_without_theory() if problem.mu is None else DADAO(init="local"),
        rates={"kind": "uniform", "set": "total", "caps": per_time - problem.n, "scale": "none"},
    )
    return [
        1e3 * count / t for count, t in zip([events / ROUNDS, *(count for _, count in scripts)], times, strict=True)
    ]


def _without_theory() -> DADAO:
    """DADAO with the constants of L = 4, mu = 1, for objectives whose constants are unknown."""
    root = math.sqrt(0.5 / 4)
    return DADAO(
        init="local", nu=0.5, eta=root / 8, eta_t=root / 8, alpha=root / 4, alpha_t=root / 8, theta=0.5 / root,
        gamma=1 / 16, gamma_t=0.25 / math.sqrt(2), delta=root / 4, delta_t=1.0, beta=0.5, beta_t=2 / root,
    )  # fmt: skip


def in_numpy(gradient: Callable[[int, np.ndarray], np.ndarray], topology: Topology, dim: int, events: int) -> Script:
    """Return a script that computes events by the paper's closed-form flow and update rules, one after another."""
    rng, n = np.random.default_rng(1), topology.n
    v, last, now = np.zeros((n, 6, dim)), np.zeros(n), 0.0

    def play() -> None:
        nonlocal now
        for _ in range(events):
            now += rng.exponential(GRADIENTS / n)
            if rng.random() < GRADIENTS:
                i = rng.integers(n)
                v[i] = closed_form(v[i], now - last[i])
                x, xt, _, yt, _, _ = v[i]
                g = gradient(i, x) - 0.5 * x - yt
                x -= g / 16
                xt -= 0.18 * g
                yt += 1.08 * g
                last[i] = now
            else:
                i, j = topology.edges[rng.integers(topology.m)]
                for node in (i, j):
                    v[node] = closed_form(v[node], now - last[node])
                    last[node] = now
                m = v[i, 2] + v[i, 4] - v[j, 2] - v[j, 4]
                v[i, 4] -= 0.5 * m
                v[j, 4] += 0.5 * m
                v[i, 5] -= 5.6 * m
                v[j, 5] += 5.6 * m

    return play, events


def closed_form(v: np.ndarray, t: float, kappa: float = 4.0, nu: float = 0.5) -> np.ndarray:
    """DADAO's flow of one node as eq. (90) of JMLR 26(207) solves to, for tied constants."""
    root = math.sqrt(nu / kappa)
    a, th = root / 4, 0.5 / root
    x, xt, y, yt, z, zt = v
    e1, e2, g = math.exp(-a * t), math.exp(-1.5 * a * t), math.exp(-a * t / 2)
    w = math.sqrt(a * th - a * a / 4)
    cos, sin = math.cos(w * t), math.sin(w * t) / w
    xb, dx, zi, dz = (x + xt) / 2, x - xt, (z + 2 * zt) / 3, z - zt
    c0, c1, c2 = nu * xb + zi, -nu * dx / 2, 2 / 3 * dz
    p2 = -th * c2 / (th + 0.75 * a)
    h, ht = y + c0 + c1 - p2, yt + c0 + p2 / 2
    return np.stack(
        [
            xb + dx * e1 / 2,
            xb - dx * e1 / 2,
            g * ((cos - a * sin / 2) * h + a * sin * ht) - c0 - c1 * e1 + p2 * e2,
            g * (-th * sin * h + (cos + a * sin / 2) * ht) - c0 - p2 * e2 / 2,
            zi + 2 / 3 * dz * e2,
            zi - dz * e2 / 3,
        ]
    )


def copies(n: int, dim: int, events: int) -> Script:
    """Return a script that copies the state of two nodes for each event, which an exchange reads and writes."""
    source, target = np.ones((n, 6, dim)), np.zeros((n, 6, dim))
    pairs = np.random.default_rng(2).integers(0, n, (events, 2))

    def copy() -> None:
        for i, j in pairs:
            np.copyto(target[i], source[i])
            np.copyto(target[j], source[j])

    return copy, events


def report_kernel() -> None:
    """Print events per second with 1,000 nodes, 10 parameters and 20 records, and compare with NumPy."""
    problem = least_squares(1000, 10)
    a, b = problem.features.reshape(1000, 20, 10), problem.labels.reshape(1000, 20)
    script = in_numpy(lambda i, x: 0.1 * a[i].T @ (a[i] @ x - b[i]), circulant(1000), 10, 100)
    ours, plain = rates(problem, 500_000, [script])
    print(f"1,000 nodes, 10 parameters: {ours / 1e6:.2f} million events/s; NumPy {plain / 1e6:.4f}")
    print(f"  ratio {ours / plain:.0f}")


def report_long_rows() -> None:
    """Print the time of an exchange with 10,000 parameters, and of copying the same memory."""
    ours, copy = rates(diagonal(200, 10_000), 20_000, [copies(200, 10_000, 100)], gradients=0.001)
    print(f"an exchange with 10,000 parameters: {1e6 / ours:.0f} us; a copy of its rows {1e6 / copy:.0f} us")
    print(f"  ratio {copy / ours:.2f}")


def report_waves() -> None:
    """Print events per second of an MLP, and compare with separate autograd gradients."""
    n, dim = 100, 30
    rng = np.random.default_rng(0)
    data = Data(
        rng.normal(size=(n * 20, dim)), rng.normal(size=n * 20), {}, "random", "regression", (),
        tuple(f"x{c}" for c in range(dim)),
    )  # fmt: skip
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(dim, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1)).double()
    problem = ModuleProblem(model, data, list(np.arange(n * 20).reshape(n, 20)), "mean_square", 1e-2, "uniform")
    waves, autograd = rates(problem, 5000, [in_numpy(autograd_gradient(model, data), circulant(n), problem.dim, 20)])
    print(f"MLP of {problem.dim} parameters, 100 nodes: {waves:.0f} events/s; NumPy with autograd {autograd:.0f}")
    print(f"  ratio {waves / autograd:.1f}")


def autograd_gradient(model: torch.nn.Module, data: Data) -> Callable[[int, np.ndarray], np.ndarray]:
    """Return one node's gradient by `backward`, as a training script takes it."""
    a, b = torch.from_numpy(data.features).reshape(100, 20, -1), torch.from_numpy(data.labels).reshape(100, 20)
    parameters = list(model.parameters())

    def gradient(i: int, x: np.ndarray) -> np.ndarray:
        torch.nn.utils.vector_to_parameters(torch.from_numpy(x.copy()), parameters)
        model.zero_grad()
        (((model(a[i])[:, 0] - b[i]) ** 2).mean() + 0.005 * sum((p**2).sum() for p in parameters)).backward()
        return torch.nn.utils.parameters_to_vector(p.grad for p in parameters if p.grad is not None).numpy()

    return gradient


def report_table() -> None:
    """Print events per second (millions) by n and dim, state up to 2 GB, and the bandwidth of a copy."""
    dims = (10, 100, 1000, 10_000)
    print("copy of 100 MB: " + f"{_bandwidth():.1f} GB/s")
    print("n \\ dim    " + "".join(f"{dim:>10}" for dim in dims))
    for n in (100, 1000, 10_000, 100_000):
        fits = [dim for dim in dims if n * dim * 48 <= 2e9]
        cells = [rates(diagonal(n, dim), max(5 * n, 3_000_000 // dim), [])[0] for dim in fits]
        print(f"{n:<10} " + "".join(f"{cell / 1e6:>10.3f}" for cell in cells), flush=True)


def _bandwidth() -> float:
    source = np.ones(12_500_000)
    target = np.zeros_like(source)
    clock = time.perf_counter()
    for _ in range(5):
        np.copyto(target, source)
    return 5 * source.nbytes / (time.perf_counter() - clock) / 1e9


def main() -> None:
    """Print what the arguments ask for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--table", action="store_true")
    chosen = parser.parse_args()
    prepare()
    reports: list[Callable[[], None]] = [report_kernel, report_long_rows, report_waves]
    for report in [report_table] if chosen.table else reports:
        report()


if __name__ == "__main__":
    main()
