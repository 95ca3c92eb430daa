"""Quadratics and lists of events on which fedsim is compared with the loops of `paper_loops.py`."""

import math

import networkx as nx
import numpy as np
import torch

from fedsim.engine.events.run import Events
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.topology.spectral import laplacian
from fedsim.topology.topology import Topology
from support import paper_loops as paper
from support.runs import started_runner

GRAPHS = {
    "lollipop": nx.lollipop_graph(4, 3), "wheel": nx.wheel_graph(6), "K23": nx.complete_bipartite_graph(2, 3),
    "pair": nx.path_graph(2), "star9": nx.star_graph(8),
}  # fmt: skip
DIM = 3


class Case:
    """Quadratics of full curvature on a graph with unequal rates, `scale` times what DADAO needs; and an event list."""

    def __init__(self, graph="lollipop", scale=1.0, common=False, gradients=True, seed=0):
        rng = np.random.default_rng(seed)
        self.topology = Topology.from_networkx(GRAPHS[graph], graph)
        self.n, self.edges = self.topology.n, [tuple(map(int, edge)) for edge in self.topology.edges]
        factor = rng.standard_normal((self.n, 5, DIM))
        self.a, self.b = factor.transpose(0, 2, 1) @ factor, rng.standard_normal((self.n, DIM))
        values = np.linalg.eigvalsh(self.a)
        self.mu, self.L = values.min(), values.max()
        w = rng.uniform(0.2, 2, len(self.edges))
        chi1, chi2, _ = paper.chis(self.n, self.edges, w)
        self.w = w * math.sqrt(2 * chi1 * chi2) * scale
        self.chi1, self.chi2, _ = paper.chis(self.n, self.edges, self.w)
        self.x0 = np.tile(rng.standard_normal(DIM), (self.n, 1)) if common else rng.standard_normal((self.n, DIM))
        self.events = []
        for t in np.sort(rng.uniform(0, 12, 300)):
            i, j = self.edges[rng.integers(len(self.edges))][:: rng.choice([-1, 1])]
            self.events.append((t, int(rng.integers(self.n)), None) if gradients and rng.random() < 0.4 else (t, i, j))
        self.problem = Quadratic(self.a, self.b)
        self.setting = RunSetting(self.problem, self.topology, self.w, common_start=common)

    def grad(self, i, x):
        return self.a[i] @ (x - self.b[i])

    def dual(self, i, s):
        return self.b[i] + np.linalg.solve(self.a[i], s)

    def play(self, algorithm, player="auto", output="flowed") -> Events:
        """Play the event list."""
        layout = Layout(self.topology)
        x0 = torch.from_numpy(np.ascontiguousarray(self.x0[layout.nodes]))
        algorithm = algorithm.scheduled(300, self.setting)
        run = Events(
            algorithm, self.setting, self.problem, layout, self.w, x0, 0, output=output, player=player
        )  # fmt: skip
        run.start()
        time, a, b = zip(*self.events, strict=True)
        kind = np.array([0 if j is None else 1 for j in b])
        run.play(kind, np.array(a), np.array([0 if j is None else j for j in b]), np.array(time))
        return run

    def rounds(self, algorithm, rounds):
        """Return every node's answer after so many rounds."""
        layout = Layout(self.topology)
        x0 = torch.from_numpy(np.ascontiguousarray(self.x0[layout.nodes]))
        run = started_runner(
            algorithm.resolve(self.setting),
            self.problem,
            layout,
            {"laplacian": laplacian(self.topology)},
            x0,
            0,
            until=rounds,
        )
        return self.by_node(run.outputs().numpy()), run.counts

    def by_node(self, rows):
        return rows[self.topology.position]


def close(found, expected) -> bool:
    return np.abs(found - expected).max() <= 1e-12 * max(1.0, np.abs(expected).max())
