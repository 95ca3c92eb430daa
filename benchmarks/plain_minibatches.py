"""Plain NumPy loops that repeat the runs of the studies with minibatches in `tuned_studies`.

A trial computes its loss at its end, and a reported run in every tenth round. The loops have other random numbers than
fedsim, and only serve for timing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from benchmarks.plain_studies import Array, metropolis


@dataclass(frozen=True)
class Run:
    """A run of a study, with the tuned values in its `cell`."""

    method: str
    cell: Mapping[str, Any]
    seed: int
    rounds: int
    is_trial: bool

    def steps(self) -> Iterator[float]:
        """Yield the step size of each round."""
        key = next(key for key in self.cell if key.endswith((".eta", ".lr", "optimiser.step")))
        has_decay = "cosine" in self.cell.values()
        for k in range(self.rounds):
            yield self.cell[key] * ((1 + np.cos(np.pi * k / self.rounds)) / 2 if has_decay else 1)

    def losses(self, models: Iterator[Any], loss: Callable[[Any], float]) -> list[float]:
        """Return the losses that the study needs of this run."""
        return [loss(x) for k, x in enumerate(models, 1) if k == self.rounds or not (k % 10 or self.is_trial)]


def on_ring(runs: list[Run], X: Array, y: Array, n: int = 32, size: int = 16, l2: float = 1e-3) -> list[list[float]]:
    """Return the losses of logistic regressions on a ring."""
    signed = X * (2.0 * y - 1)[:, None]
    m = len(signed) // n
    W = metropolis(n, [(i, (i + 1) % n) for i in range(n)])

    def models(run: Run) -> Iterator[Array]:
        rng = np.random.default_rng(run.seed)
        x = memory = old = np.zeros((n, signed.shape[1]))
        for eta in run.steps():
            A = signed[m * np.arange(n)[:, None] + rng.integers(m, size=(n, size))]
            g = l2 * x - ((1 / (1 + np.exp(A @ x[..., None]))).mT @ A)[:, 0] / size
            match run.method:
                case "Momentum":
                    memory = 0.9 * memory + 0.1 * g
                    x = W @ (x - eta * memory)
                case "decentralized_sgd":
                    x = W @ x - eta * g
                case "exact_diffusion":
                    half = x - eta * g
                    v = half + x - memory
                    x, memory = (v + W @ v) / 2, half
                case "gradient_tracking" | "dproxsgt":
                    memory, old = W @ (memory + g - old), g
                    x = W @ (x - eta * memory)
                case _:
                    raise ValueError(run.method)
            yield x

    def loss(x: Array) -> float:
        mean = x.mean(0)
        return np.logaddexp(0, -(signed @ mean)).mean() + l2 / 2 * mean @ mean

    return [run.losses(models(run), loss) for run in runs]


def softmax(z: Array) -> Array:
    """Return the probabilities of the logits on the last axis."""
    z = np.exp(z - z.max(-1, keepdims=True))
    return z / z.sum(-1, keepdims=True)


def with_server(
    runs: list[Run], X: Array, y: Array, n: int = 40, cohort: int = 10, size: int = 10, steps: int = 5
) -> list[list[float]]:
    """Return the losses of FedAvg and SCAFFOLD for fedsim's perceptron, on four fifths of the digits."""
    X, Y = X[:1440], np.eye(10)[y[:1440]]
    m = len(X) // n
    shapes = (1, 64, 32), (1, 1, 32), (1, 32, 10), (1, 1, 10)

    def models(run: Run) -> Iterator[list[Array]]:
        rng = np.random.default_rng(run.seed)
        server = [rng.uniform(-0.15, 0.15, shape) for shape in shapes]
        controls = [np.zeros((n, *shape[1:])) for shape in shapes]
        common = [0 * p for p in server]
        has_controls = run.method == "scaffold"
        for step in run.steps():
            nodes = rng.choice(n, cohort, replace=False)
            local = [p.repeat(cohort, 0) for p in server]
            shifts = [c - own[nodes] for c, own in zip(common, controls, strict=True) if has_controls]
            for _ in range(steps):
                rows = m * nodes[:, None] + rng.integers(m, size=(cohort, size))
                A, (W1, b1, W2, b2) = X[rows], local
                hidden = np.tanh(A @ W1 + b1)
                d2 = (softmax(hidden @ W2 + b2) - Y[rows]) / size
                d1 = (d2 @ W2.mT) * (1 - hidden * hidden)
                slopes = A.mT @ d1, d1.sum(1, keepdims=True), hidden.mT @ d2, d2.sum(1, keepdims=True)
                for j, slope in enumerate(slopes):
                    local[j] -= step * (slope + shifts[j] if has_controls else slope)
            for j in range(len(shifts)):
                change = (server[j] - local[j]) / (steps * step) - common[j]
                controls[j][nodes] += change
                common[j] = common[j] + change.sum(0, keepdims=True) / n
            server = [p.mean(0, keepdims=True) for p in local]
            yield server

    def loss(model: list[Array]) -> float:
        W1, b1, W2, b2 = (p[0] for p in model)
        return -np.log((softmax(np.tanh(X @ W1 + b1) @ W2 + b2) * Y).sum(1)).mean()

    return [run.losses(models(run), loss) for run in runs]
