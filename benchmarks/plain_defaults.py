"""The baselines of `defaults.py`: `python -m benchmarks.plain_defaults NAME FILE NODES ROUNDS`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np
from scipy import sparse
from scipy.special import expit, logsumexp, softmax

BATCH, STEP, L2, HIDDEN = 16, 0.05, 1e-4, 32


def ring(n: int) -> np.ndarray:
    return sum(np.roll(np.eye(n), k, 0) for k in (-1, 0, 1)) / 3  # pyright: ignore[reportReturnType]


def minibatch_sgd(file: str, n: int, rounds: int, start: Callable[..., Any], gradient: Any, loss: Any) -> float:
    """Run decentralised SGD on a ring, and return the last loss."""
    with np.load(file) as arrays:
        X, y = arrays["X"], arrays["y"]
    rng, W, size = np.random.default_rng(0), ring(n), len(y) // n
    x, losses = np.tile(start(X.shape[1], rng), (n, 1)), []
    for k in range(rounds + 1):
        if k % 10 == 0:
            losses.append((loss(X, y, x.mean(0)), x.var(0).sum()))
        if k < rounds:
            chosen = rng.integers(size, size=(n, BATCH)) + size * np.arange(n)[:, None]
            x = W @ (x - STEP * gradient(X[chosen], y[chosen], x))
    return losses[-1][0]


def a9a(file: str, n: int, rounds: int) -> float:
    def gradient(A: Any, y: Any, x: Any) -> Any:
        return ((expit(A @ x[:, :, None])[..., 0] - y)[:, None] @ A)[:, 0] / BATCH + L2 * x

    def loss(X: Any, y: Any, x: Any) -> float:
        return np.logaddexp(0, (1 - 2 * y) * (X @ x)).mean() + L2 / 2 * x @ x

    return minibatch_sgd(file, n, rounds, lambda d, _: np.zeros(d), gradient, loss)


def cross_entropy(logits: Any, y: Any) -> float:
    return (logsumexp(logits, axis=1) - logits[np.arange(len(y)), y]).mean()


def images(file: str, n: int, rounds: int) -> float:
    def gradient(A: Any, y: Any, x: Any) -> Any:
        slopes = softmax(A @ x.reshape(n, 10, -1).mT, axis=2) - np.eye(10)[y]
        return (slopes.mT @ A).reshape(n, -1) / BATCH + L2 * x

    def loss(X: Any, y: Any, x: Any) -> float:
        return cross_entropy(X @ x.reshape(10, -1).T, y) + L2 / 2 * x @ x

    return minibatch_sgd(file, n, rounds, lambda d, _: np.zeros(10 * d), gradient, loss)


def perceptron(file: str, n: int, rounds: int) -> float:
    def forward(A: Any, x: Any) -> Any:
        U, a, V, b = np.split(x, np.cumsum([A.shape[2] * HIDDEN, HIDDEN, HIDDEN * 10]), axis=1)
        V = V.reshape(len(x), HIDDEN, 10)
        hidden = np.tanh(A @ U.reshape(len(x), -1, HIDDEN) + a[:, None])
        return hidden @ V + b[:, None], hidden, V

    def gradient(A: Any, y: Any, x: Any) -> Any:
        logits, hidden, V = forward(A, x)
        outer = (softmax(logits, axis=2) - np.eye(10)[y]) / BATCH
        inner = outer @ V.mT * (1 - hidden**2)
        parts = A.mT @ inner, inner.sum(1), hidden.mT @ outer, outer.sum(1)
        return np.concatenate([part.reshape(n, -1) for part in parts], axis=1)

    def start(d: int, rng: Any) -> Any:
        return np.concatenate([rng.uniform(-1, 1, (a + 1) * b) / a**0.5 for a, b in ((d, HIDDEN), (HIDDEN, 10))])

    def loss(X: Any, y: Any, x: Any) -> float:
        return cross_entropy(forward(X[None], x[None])[0][0], y)

    return minibatch_sgd(file, n, rounds, start, gradient, loss)


def categories(file: str, n: int, rounds: int) -> float:
    """Run decentralised gradient descent on scaled columns, whose means the intercept absorbs."""
    import pandas as pd

    table = pd.read_csv(file)
    y, size = table.pop("y").to_numpy(), len(table) // n
    numbers = table.select_dtypes("number")
    columns = [sparse.csr_array(((numbers - numbers.mean()) / numbers.std(ddof=0)).to_numpy())]
    for name in table.columns.difference(numbers.columns):
        codes = pd.factorize(table[name])[0]
        shares = np.bincount(codes) / len(y)
        columns.append(sparse.csr_array((((shares * (1 - shares)) ** -0.5)[codes], (np.arange(len(y)), codes))))
    X = sparse.hstack([*columns, np.ones((len(y), 1))], format="csr")
    A = sparse.block_diag([X[node * size : (node + 1) * size] for node in range(n)], format="csr")
    W, x, penalty, losses = ring(n), np.zeros((n, X.shape[1])), np.r_[np.full(X.shape[1] - 1, L2), 0], []
    for k in range(rounds + 1):
        if k % 10 == 0:
            mean = x.mean(0)
            losses.append((np.logaddexp(0, (1 - 2 * y) * (X @ mean)).mean() + penalty @ mean**2 / 2, x.var(0).sum()))
        if k < rounds:
            x = W @ (x - STEP * ((A.T @ (expit(A @ x.ravel()) - y)).reshape(x.shape) / size + penalty * x))
    return losses[-1][0]


def pooled_fit(file: str, _n: int, _rounds: int) -> float:
    """Fit a logistic regression with scikit-learn, about as exactly as a run without a horizon."""
    import pandas as pd
    from sklearn.linear_model import LogisticRegression
    from sklearn.preprocessing import scale

    table = pd.read_csv(file)
    y = table.pop("y")
    X = scale(table)
    return LogisticRegression(alpha=0.01 * len(y), tol=1e-8, max_iter=1000).fit(X, y).score(X, y)


if __name__ == "__main__":
    name, file, n, rounds = sys.argv[1:]
    print(globals()[name](file, int(n), int(rounds)))
