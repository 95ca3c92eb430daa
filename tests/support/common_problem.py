"""One small problem without random numbers, on which methods are compared with loops in NumPy."""

from __future__ import annotations

from typing import Any

import networkx as nx
import numpy as np
import torch

from fedsim.engine.features.adversary import Adversary
from fedsim.engine.rounds.run import Rounds
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.topology.mixing import build_mixing
from fedsim.topology.spectral import laplacian
from fedsim.topology.topology import Topology
from support.runs import started_runner

N, DIM, RECORDS = 12, 5, 10
A = (np.sqrt(2.0) * np.sin(np.arange(1, N * RECORDS * DIM + 1, dtype=float) ** 2)).reshape(N, RECORDS, DIM)
TRUTH = 1.0 + 2.0 * np.cos(np.outer(np.arange(1, N + 1), np.arange(1, DIM + 1)))
B = np.einsum("imd,id->im", A, TRUTH)
H = np.einsum("imp,imq->ipq", A, A) / RECORDS + 0.1 * np.eye(DIM)
CENTRES = np.linalg.solve(H, (np.einsum("imd,im->id", A, B) / RECORDS)[:, :, None])[:, :, 0]
BEST = np.linalg.solve(H.sum(axis=0), np.einsum("ipq,iq->p", H, CENTRES))
RING = Topology.from_networkx(nx.cycle_graph(N), "ring")


def gradient(x: np.ndarray) -> np.ndarray:
    """Return every node's gradient at its own row."""
    return np.einsum("ipq,iq->ip", H, x - CENTRES)


def distance(x: np.ndarray, best: np.ndarray = BEST) -> float:
    """Return the mean squared distance to a point."""
    return float(((x - best) ** 2).sum(axis=1).mean())


def player(
    algorithm: Any,
    topology: Topology = RING,
    start: np.ndarray | None = None,
    problem: Any = None,
    adversary: Any = None,
) -> Rounds:
    """Return a started player of a method on the common problem."""
    problem = problem or Quadratic(H, CENTRES)
    mixing = None if topology.is_server else build_mixing({}, topology)
    where = RunSetting(problem, topology, mixing=mixing, common_start=start is None, adversary=adversary)
    x0, layout = np.zeros((problem.n, problem.dim)) if start is None else start, Layout(topology)
    matrices = {} if mixing is None else {"W": mixing, "laplacian": laplacian(topology)}
    features = [] if adversary is None else [Adversary(adversary)]
    return started_runner(
        algorithm.resolve(where),
        problem,
        layout,
        matrices,
        torch.from_numpy(x0[layout.nodes].copy()),
        0,
        features=features,
    )


def answers(made: Rounds) -> np.ndarray:
    """Return every node's answer, by node number."""
    rows = made.outputs().numpy()
    found = np.empty_like(rows)
    found[made._layout.nodes] = rows
    return found


def rounds_to(made: Rounds, bound: float = 1e-20, most: int = 3000) -> int | None:
    """Return the first round whose distance is below a bound."""
    while made.now < most:
        made.advance(made.now + 1)
        if distance(answers(made)) < bound:
            return int(made.now)
    return None
