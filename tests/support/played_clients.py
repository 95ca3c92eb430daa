"""A federated algorithm after some rounds, and a problem that remembers what was asked of it."""

from pathlib import Path

import numpy as np

from fedsim.components.registry import find
from fedsim.parallel.layout import Layout
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.runtime.setting import RunSetting
from fedsim.topology.build import build as topology
from support.runs import started_runner


def play(kind, p, rounds=3, x0=None, seed=0, block="auto", transport=None, **parameters):
    """Return a player after some rounds of an algorithm on a problem."""
    made = find("algorithm", kind, Path())(**parameters)
    server = topology({"kind": "server", "n": p.n}, Path())
    made = made.resolve(RunSetting(p, server))
    x0 = p.start(np.arange(p.n)) if x0 is None else x0
    return started_runner(made, p, Layout(server, transport=transport), {}, x0, seed, block=block, until=rounds)


class Recorded(BlackBox):
    """A problem that remembers every point it was asked for."""

    def __init__(self, inner):
        super().__init__(inner.n, inner.dim)
        self._inner, self.points, self.start = inner, [], inner.start

    def values(self, points, nodes):
        self.points.append(points.clone())
        return self._inner.values(points, nodes)

    def evaluate(self, points, node):
        return self._inner.evaluate(points, node)
