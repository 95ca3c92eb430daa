"""The baselines of `paper_sizes.py` for linear models: `python plain_linear.py SCENARIO.json`.

They share no code with fedsim. Their time includes their imports, so they import only what they use.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import numpy as np
from scipy import linalg, optimize, special
from scipy.sparse.linalg import svds


def read(file: str) -> Any:
    """Return the features and the labels of a LIBSVM or NPZ file."""
    if file.endswith(".npz"):
        return np.load(file).values()
    from sklearn.datasets import load_svmlight_file

    return load_svmlight_file(file)


class Linear:
    """A linear model on the nodes of a ring, and its optimum."""

    def __init__(self, scenario: dict[str, Any]) -> None:
        problem = scenario["problem"]
        file = problem["data"]["file"]
        self.n = scenario["topology"]["n"]
        self.a, self.y = read(file)
        self.is_ridge = problem["kind"] == "ridge"
        self.l2 = problem["l2"]
        self.l1 = problem.get("composite", {}).get("weight", 0.0)
        ends = np.linspace(0, len(self.y), self.n + 1).astype(int)
        self.parts = [(self.a[begin:end], self.y[begin:end]) for begin, end in pairwise(ends)]
        self.ring = sum(np.roll(np.eye(self.n), shift, 0) for shift in (-1, 0, 1)) / 3
        self.optimum = self.proximal_optimum() if self.l1 else self.smooth_optimum()

    def loss(self, x: np.ndarray) -> float:
        """Return the objective."""
        terms = (self.a @ x - self.y) ** 2 if self.is_ridge else np.logaddexp(0, -self.y * (self.a @ x))
        return terms.mean() + self.l2 / 2 * x @ x + (self.l1 and self.l1 * np.abs(x).sum())

    def gradient(self, x: np.ndarray, node: int | None = None) -> np.ndarray:
        """Return the gradient of a node, or of all records."""
        a, y = (self.a, self.y) if node is None else self.parts[node]
        slopes = 2 * (a @ x - y) if self.is_ridge else -y * special.expit(-y * (a @ x))
        return a.T @ slopes / len(y) + self.l2 * x

    def gradients(self, x: np.ndarray) -> np.ndarray:
        """Return the gradient of each node at its row."""
        return np.stack([self.gradient(row, node) for node, row in enumerate(x)])

    def prox(self, v: np.ndarray, step: float) -> np.ndarray:
        """Return the proximal point of the l1 term."""
        return v - v.clip(-step * self.l1, step * self.l1)

    def smooth_optimum(self) -> np.ndarray:
        """Return the optimum by L-BFGS."""
        start = np.zeros(self.a.shape[1])
        options = {"ftol": 0, "gtol": 1e-12}
        return optimize.minimize(self.loss, start, jac=self.gradient, method="L-BFGS-B", options=options).x

    def proximal_optimum(self) -> np.ndarray:
        """Return the optimum of logistic regression by accelerated proximal steps."""
        L = svds(self.a, 1, return_singular_vectors=False)[0] ** 2 / (4 * len(self.y)) + self.l2
        momentum = (L**0.5 - self.l2**0.5) / (L**0.5 + self.l2**0.5)
        x = ahead = np.zeros(self.a.shape[1])
        while True:
            new = self.prox(ahead - self.gradient(ahead) / L, 1 / L)
            if L * np.linalg.norm(new - ahead) < 1e-12:
                return new
            ahead = new + momentum * (new - x)
            x = new

    def observe(self, x: np.ndarray) -> None:
        """Print the distance to the optimum, the consensus and the loss."""
        mean = x.mean(0)
        print(((x - self.optimum) ** 2).sum() / self.n, ((x - mean) ** 2).sum() / self.n, self.loss(mean))


def top(v: np.ndarray) -> np.ndarray:
    """Return the largest hundredth of each row."""
    places = np.argpartition(-np.abs(v), v.shape[1] // 100)[:, : v.shape[1] // 100]
    kept = np.zeros_like(v)
    np.put_along_axis(kept, places, np.take_along_axis(v, places, 1), 1)
    return kept


def gradient_tracking(f: Linear, x: np.ndarray, eta: float) -> Iterator[np.ndarray]:
    """Yield the models of gradient tracking."""
    tracker = last = f.gradients(x)
    while True:
        yield x
        x = f.ring @ (x - eta * tracker)
        new = f.gradients(x)
        tracker = f.ring @ (tracker + new - last)
        last = new


def choco_sgd(f: Linear, x: np.ndarray, eta: float, gamma: float, compress: Any) -> Iterator[np.ndarray]:
    """Yield the models of CHOCO-SGD."""
    public = np.zeros_like(x)
    while True:
        yield x
        x = x - eta * f.gradients(x)
        public += top(x - public)
        x += gamma * (f.ring @ public - public)


def ef21(f: Linear, x: np.ndarray, eta: float, compress: Any) -> Iterator[np.ndarray]:
    """Yield the models of EF21."""
    estimates = f.gradients(x)
    while True:
        yield x
        x = np.broadcast_to(x[0] - eta * estimates.mean(0), x.shape)
        estimates += top(f.gradients(x) - estimates)


def nids(f: Linear, x: np.ndarray, eta: float) -> Iterator[np.ndarray]:
    """Yield the models of NIDS with proximal steps."""
    lazy = (np.eye(f.n) + f.ring) / 2
    z = last = x - eta * f.gradients(x)
    while True:
        yield x
        x = f.prox(z, eta)
        new = x - eta * f.gradients(x)
        z = z - x + lazy @ (x + new - last)
        last = new


def dadao(f: Linear, x: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the models of DADAO after each unit of time, in which a node has one gradient and three exchanges."""
    L = max(svds(a, 1, return_singular_vectors=False)[0] ** 2 / (4 * len(y)) for a, y in f.parts) + f.l2
    nu = f.l2 / 2
    rate = (nu / L) ** 0.5 / 8
    exchanges = 3 * f.n
    chi1 = f.n / exchanges / (2 - 2 * np.cos(2 * np.pi / f.n))
    flow = np.zeros((6, 6))
    flow[:2, :2] = [[-rate, rate], [rate, -rate]]
    flow[2, 2:4] = -2 * rate, 2 * rate
    flow[3, [1, 2, 4]] = np.array([-nu, -1, -1]) / (16 * rate)
    flow[4:, 4:] = [[-2 * rate, 2 * rate], [rate, -rate]]
    state = np.zeros((f.n, 6, x.shape[1]))
    clocks = np.zeros(f.n)
    generator = np.random.default_rng(0)

    def at(node: int, now: float) -> np.ndarray:
        state[node] = linalg.expm((now - clocks[node]) * flow) @ state[node]
        clocks[node] = now
        return state[node]

    for end in count():
        yield np.stack([at(node, end)[0] for node in range(f.n)])
        for now in end + np.sort(generator.random(generator.poisson(f.n + exchanges))):
            node = int(generator.integers(f.n))
            own = at(node, now)
            if generator.random() < f.n / (f.n + exchanges):
                g = f.gradient(own[0], node) - nu * own[0] - own[3]
                own[[0, 1, 3]] += np.outer([-1 / (4 * L), -1 / (4 * (nu * L) ** 0.5), 2 * rate + 1], g)
            else:
                other = at((node + 1) % f.n, now)
                jump = np.outer([0.5, chi1 / (4 * rate)], own[2] + own[4] - other[2] - other[4])
                own[4:] -= jump
                other[4:] += jump


def convex(scenario: dict[str, Any]) -> None:
    """Train a linear model, with metrics after every round."""
    f = Linear(scenario)
    keys = scenario["algorithm"]
    methods = {method.__name__: method for method in (gradient_tracking, choco_sgd, ef21, nids, dadao)}
    models = methods[keys.pop("kind")](f, np.zeros((f.n, f.a.shape[1])), **keys)
    for _ in range(scenario["schedule"]["horizon"] + 1):
        f.observe(next(models))


if __name__ == "__main__":
    convex(json.loads(Path(sys.argv[1]).read_text()))
