"""A wake of `asy_sonata` on Poisson clocks in `fedsim.run`, and in a NumPy loop with `heapq`, in turn.

    python -m benchmarks.mailboxes

The graphs are directed rings, and the problems quadratics with 10 parameters. One thread. The memory is the peak of
Python's and NumPy's allocations plus the stored tensors, without the problem and the graph. For comparison,
`gossip_sgd` shows a gradient event of the compiled loop that DADAO uses, almost without gossip.
"""

from __future__ import annotations

import heapq
import os
import random
import tracemalloc
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch

from benchmarks.in_turn import fastest
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

DIM = 10
ETA = 0.003
WAKES = 4000  # of a turn
PROBLEM = {"kind": "quadratic", "dim": DIM}
RIDGE = {"kind": "ridge", "l2": 1.0, "data": {"kind": "synthetic_regression", "samples": 40, "dim": DIM, "seed": 4}}
SONATA = {"kind": "asy_sonata", "eta": ETA}


def plain_loop(n: int) -> Callable[[], None]:
    """Return a function that simulates n wakes. A node reads the latest values of its sender directly."""
    rng = np.random.default_rng(0)
    A = np.eye(DIM) + 0.01 * rng.normal(size=(n, DIM, DIM))
    b = rng.normal(size=(n, DIM))
    x, v, rho, seen = np.zeros((4, n, DIM))
    g, z = b.copy(), b.copy()
    gaps = random.Random(0)
    heap = sorted((gaps.expovariate(1), i) for i in range(n))

    def advance() -> None:
        for _ in range(n):
            t, i = heap[0]
            j = i - 1
            v[i] = x[i] - ETA * z[i]
            x[i] = 0.5 * v[i] + 0.5 * v[j]
            new = A[i] @ x[i] + b[i]
            mass = z[i] + 0.5 * (rho[j] - seen[i]) + new - g[i]
            seen[i], g[i], z[i] = rho[j], new, 0.5 * mass
            rho[i] += mass
            heapq.heapreplace(heap, (t + gaps.expovariate(1), i))

    return advance


def microseconds(n: int) -> tuple[float, float, float]:
    """Return the CPU time of a wake in fedsim and in the plain loop, and of a compiled gradient event."""
    run = {"problem": PROBLEM, "rounds": WAKES // n}
    ring = {"kind": "ring", "n": n}
    ours, plain = fastest([plain_loop(n)], topology=ring | {"directed": True}, algorithm=SONATA, **run)
    gossip = {"rates": {"kind": "uniform", "scale": "none"}, "engine": {"player": "kernel"}}
    (compiled,) = fastest([], topology=ring, algorithm={"kind": "gossip_sgd", "step": ETA}, **gossip, **run)
    return 1e3 * ours / n, 1e3 * plain / n, 1e3 * compiled / n


def against_bare_loop(n: int = 8) -> float:
    """Return the CPU time of a wake in fedsim, divided by that of the method's own `wake` in a loop with `heapq`."""
    run = {"topology": {"kind": "ring", "n": n}, "problem": RIDGE, "algorithm": SONATA}
    prepared = prepare(load_study(run | {"schedule": {"horizon": 1}}).runs[0])
    method: Any = prepared.algorithm
    inboxes: list[list[Any]] = [[] for _ in range(n)]

    def node(i: int) -> SimpleNamespace:
        others = (i - 1) % n, (i + 1) % n
        weights = dict.fromkeys((i, *others), 1 / 3)
        links = {"senders": others, "receivers": others, "row": weights, "column": weights}
        return SimpleNamespace(number=i, send=lambda message, to: inboxes[to].append((i, message)), **links)

    def oracle(nodes: np.ndarray) -> SimpleNamespace:
        return SimpleNamespace(gradient=lambda x, batch: prepared.problem.gradient(x, nodes, None))

    nodes = [node(i) for i in range(n)]
    oracles = [oracle(np.array([i])) for i in range(n)]
    states = [method.start(torch.zeros(1, DIM, dtype=torch.float64), nodes[i], oracles[i], None) for i in range(n)]
    gaps = random.Random(0)
    heap = [(0.0, i) for i in range(n)]

    def advance() -> None:
        for _ in range(n):
            t, i = heap[0]
            nodes[i].inbox, inboxes[i] = inboxes[i], []
            states[i] = method.wake(states[i], nodes[i], oracles[i], None)
            heapq.heapreplace(heap, (t + gaps.expovariate(1), i))

    ours, bare = fastest([advance], rounds=WAKES // n, **run)
    return ours / bare


def bytes_per_arc(topology: dict[str, object]) -> tuple[int, float]:
    """Return the number of arcs, and the peak memory of a run for each one."""
    scenario = {"topology": topology, "problem": PROBLEM, "algorithm": SONATA, "schedule": {"horizon": 4}}
    prepared = prepare(load_study(scenario).runs[0])
    tracemalloc.start()
    runner = prepared.runner()
    runner.start()
    runner.advance(4)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    arcs = len(prepared.topology.directions)
    # torch allocates its own memory. A checkpoint has every stored tensor once.
    return arcs, (peak + runner.save()["mailboxes"].size) / arcs


def main() -> None:
    print(f"{'nodes':>6}{'fedsim':>9}{'NumPy':>8}{'ratio':>7}{'gossip_sgd':>12}   microseconds per wake or gradient")
    for n in (20, 1000):
        ours, plain, compiled = microseconds(n)
        print(f"{n:>6}{ours:>9.1f}{plain:>8.1f}{ours / plain:>7.1f}{compiled:>12.2f}")
    print(f"against the method's own wake in a bare loop: {against_bare_loop():.2f}")
    print(f"{'graph':<16}{'arcs':>7}{'bytes per arc':>15}")
    for kind, n in (("ring", 200), ("ring", 2000), ("complete", 30), ("complete", 100)):
        arcs, size = bytes_per_arc({"kind": kind, "n": n})
        print(f"{f'{kind} {n}':<16}{arcs:>7}{size:>15.0f}")


if __name__ == "__main__":
    main()
