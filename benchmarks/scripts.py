"""The baselines of `whole_studies.py`: what a researcher would write for one study, without fedsim.

`python -m benchmarks.scripts numpy|jax FILE` runs the sweep, and saves its metrics. It imports nothing of fedsim.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

METHODS = "decentralized_sgd", "gradient_tracking", "extra"
STEPS, SEEDS = np.geomspace(0.003, 0.3, 10), 8


@dataclass
class Ring:
    """Logistic regression on a ring of nodes. A batch of 0 records means all of them."""

    n: int
    records: int
    dim: int
    l2: float
    batch: int
    rounds: int

    def __post_init__(self) -> None:
        rng = np.random.default_rng(0)
        self.features = rng.normal(size=(self.n, self.records, self.dim)) + 0.3 * rng.normal(size=(self.n, 1, self.dim))
        noise = 2 * rng.normal(size=(self.n, self.records))
        self.labels = np.sign(self.features @ rng.normal(size=self.dim) + noise)
        self.signed = self.features * self.labels[..., None]
        self.flat, self.first = self.signed.reshape(-1, self.dim), np.arange(self.n)[:, None] * self.records
        self.mixing = sum(np.roll(np.eye(self.n), shift, 0) for shift in (-1, 0, 1)) / 3

    @cached_property
    def optimum(self) -> NDArray:
        """The minimiser, by Newton's method."""
        x, a = np.zeros(self.dim), self.flat
        for _ in range(20):
            p = 1 / (1 + np.exp(a @ x))
            hessian = (a.T * (p * (1 - p))) @ a / len(p) + self.l2 * np.eye(self.dim)
            x -= np.linalg.solve(hessian, self.l2 * x - a.T @ p / len(p))
        return x

    def step(self, xp: Any, method: str, eta: float, state: tuple, batch: Any) -> tuple:
        """Return the state after one round. `xp` is NumPy, or that of JAX."""
        x, y, before = state
        slopes = 1 / (1 + xp.exp(batch @ x[..., None]))
        g = self.l2 * x - (slopes.transpose(0, 2, 1) @ batch)[:, 0] / batch.shape[1]
        if method == "decentralized_sgd":
            return self.mixing @ (x - eta * g), y, before
        if method == "gradient_tracking":
            y = self.mixing @ (y + g - before)
            return self.mixing @ (x - eta * y), y, g
        mixed = self.mixing @ x
        return mixed - eta * g - y, y + (x - mixed) / 2, before

    def metrics(self, xp: Any, x: Any) -> tuple:
        """Return distance, consensus and loss, which fedsim records by default."""
        mean = x.mean(axis=0)
        margins = self.flat @ mean
        loss = (xp.maximum(-margins, 0) + xp.log1p(xp.exp(-abs(margins)))).mean() + self.l2 / 2 * mean @ mean
        return ((x - self.optimum) ** 2).sum() / self.n, ((x - mean) ** 2).sum() / self.n, loss

    def in_numpy(self, method: str, eta: float, seed: int) -> list[tuple]:
        """Return the metrics of every round of one run."""
        rng, state = np.random.default_rng(seed), (np.zeros((self.n, self.dim)),) * 3
        rows = [self.metrics(np, state[0])]
        for _ in range(self.rounds):
            chosen = self.first + rng.integers(self.records, size=(self.n, self.batch)) if self.batch else None
            state = self.step(np, method, eta, state, self.signed if chosen is None else self.flat[chosen])
            rows.append(self.metrics(np, state[0]))
        return rows

    def in_jax(self, method: str) -> Any:
        """Return the metrics of all step sizes and seeds of a method, from one compiled function."""
        import jax
        import jax.numpy as jnp

        jax.config.update("jax_enable_x64", True)
        flat = jnp.asarray(self.flat)

        def run(eta: Any, seed: Any) -> Any:
            def advance(state: tuple, key: Any) -> tuple:
                chosen = self.first + jax.random.randint(key, (self.n, self.batch), 0, self.records, jnp.int32)
                state = self.step(jnp, method, eta, state, flat[chosen])
                return state, jnp.stack(self.metrics(jnp, state[0]))

            keys = jax.random.split(jax.random.key(seed), self.rounds)
            return jax.lax.scan(advance, (jnp.zeros((self.n, self.dim)),) * 3, keys)[1]

        return jax.jit(jax.vmap(jax.vmap(run, (None, 0)), (0, None)))(STEPS, np.arange(SEEDS))


SWEPT = Ring(n=50, records=40, dim=20, l2=0.01, batch=8, rounds=500)

if __name__ == "__main__":
    library, file = sys.argv[1:]
    if library == "jax":
        np.save(file, [SWEPT.in_jax(method) for method in METHODS])
    else:
        np.save(file, [[[SWEPT.in_numpy(m, eta, seed) for seed in range(SEEDS)] for eta in STEPS] for m in METHODS])
