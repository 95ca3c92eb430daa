"""Synchronous rounds in `fedsim.run`, compared with the same method as a bare NumPy loop."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count

import numpy as np
import pytest
import torch

import fedsim
from fedsim.api.algorithm import Draws, Oracle, SyncAlgorithm
from fedsim.api.requests import Mix, Rows
from fedsim.data.table import Data
from fedsim.parallel.machine import prepare
from fedsim.problems.analytic.logistic import Logistic
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix

prepare()
ETA = 0.05
# Graph, dimension, and rounds per measurement: so many that the preparation of a run hardly counts.
SIZES = [("ring:20", 10, 5_000), ("random_regular:n=1000,degree=4,seed=0", 1000, 20)]


@dataclass
class State:
    """Model, tracker, gradient."""

    x: Rows
    y: Rows
    g: Rows


@dataclass(frozen=True)
class Tracking(SyncAlgorithm):
    """Gradient tracking: two mixings and one gradient a round."""

    kind = "tracking"

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> State:
        g = f.gradient(x0)
        return State(x0, g, g)

    async def round(self, s: State, k: int, f: Oracle, rng: Draws) -> State:
        x = await Mix(s.x - ETA * s.y)
        g = f.gradient(x)
        return State(x, await Mix(s.y + g - s.g), g)


def _problem(n: int, dim: int) -> Quadratic:
    rng = np.random.default_rng(0)
    return Quadratic(1 + 3 * rng.random((n, dim)), rng.normal(size=(n, dim)))


@pytest.mark.parametrize("block", ["auto", "all", 2])
@pytest.mark.parametrize(("graph", "dim", "rounds"), SIZES, ids=["n=20,dim=10", "n=1000,dim=1000"])
def bench_fedsim(benchmark, tmp_path, graph, dim, rounds, block):
    """Whole runs as users start them, by block size."""
    topology = build(graph)
    benchmark.group = f"{rounds} rounds of gradient tracking, n={topology.n}, dim={dim}"
    sections = {
        "schedule": {"horizon": rounds},
        "record": {"every": rounds},
        "engine": {"block": topology.n if block == "all" else block},
    }
    problem, folders = _problem(topology.n, dim), (tmp_path / str(run) for run in count())
    benchmark(
        lambda: fedsim.run(topology=topology, problem=problem, algorithm=Tracking(), folder=next(folders), **sections)
    )


@pytest.mark.parametrize(("graph", "dim", "rounds"), SIZES, ids=["n=20,dim=10", "n=1000,dim=1000"])
def bench_numpy(benchmark, graph, dim, rounds):
    """The same arithmetic with a dense matrix where it is small, scipy's CSR where it is not; nothing is counted."""
    topology = build(graph)
    benchmark.group = f"{rounds} rounds of gradient tracking, n={topology.n}, dim={dim}"
    problem = _problem(topology.n, dim)
    W = mixing_matrix(topology).toarray() if topology.n < 100 else mixing_matrix(topology)
    a, b = problem._curvature, problem._centre

    def play() -> None:
        x = np.zeros((topology.n, dim))
        y = g = a * (x - b)
        for _ in range(rounds):
            x = W @ (x - ETA * y)
            h = a * (x - b)
            y, g = W @ (y + h - g), h

    benchmark(play)


LOGISTIC = 400  # rounds of gradient tracking
NODES, RECORDS, FEATURES, L2 = 64, 200, 300, 0.01


def _records() -> Data:
    rng = np.random.default_rng(0)
    features = rng.standard_normal((NODES * RECORDS, FEATURES))
    labels = (features @ rng.standard_normal(FEATURES) > 0).astype(np.int64)
    return Data(features, labels, {}, "random", "binary", ("no", "yes"))


def bench_logistic_fedsim(benchmark, tmp_path):
    """Logistic regression with 64 nodes, 200 records each, and 300 features."""
    benchmark.group = f"{LOGISTIC} rounds of gradient tracking, logistic regression"
    problem = Logistic(_records(), list(np.arange(NODES * RECORDS).reshape(NODES, RECORDS)), L2)
    folders = (tmp_path / str(run) for run in count())
    sections = {
        "topology": {"kind": "ring", "n": NODES},
        "algorithm": {"kind": "gradient_tracking", "eta": ETA},
        "schedule": {"horizon": LOGISTIC},
        "record": {"every": LOGISTIC},
    }
    benchmark(lambda: fedsim.run(problem=problem, folder=next(folders), **sections))


def bench_logistic_numpy(benchmark):
    """The same with two products of NumPy for each gradient."""
    benchmark.group = f"{LOGISTIC} rounds of gradient tracking, logistic regression"
    data, W = _records(), mixing_matrix(build(f"ring:{NODES}")).toarray()
    a, signs = data.features.reshape(NODES, RECORDS, FEATURES), data.signs.reshape(NODES, RECORDS)

    def play() -> None:
        x = y = g = np.zeros((NODES, FEATURES))
        for _ in range(LOGISTIC):
            margins = signs * (a @ x[:, :, None])[:, :, 0]
            slopes = -signs * 0.5 * (1 - np.tanh(0.5 * margins)) / RECORDS
            h = (slopes[:, None, :] @ a)[:, 0] + L2 * x
            y, g = W @ (y + h - g), h
            x = W @ (x - ETA * y)

    benchmark(play)
