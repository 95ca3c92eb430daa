"""A bilevel problem whose inner solution is known: the penalties of ridge regression."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch

from fedsim.api.problem import Problem
from fedsim.api.ranges import NonNegativeFloat
from fedsim.data.record_lists import Parts
from fedsim.data.table import Data
from fedsim.errors import InputError
from fedsim.problems.formula import Formula
from fedsim.problems.parameters import Records


class _RidgeFunctions:
    """The inner and outer functions of the logarithms x of the penalties and of the coefficients y."""

    def __init__(self, data: Data, parts: Parts, l2: float) -> None:
        """Prepare the tuning of ridge regression, with features a and labels b. Node i has the records `parts[i]`.

        In the inner problem, the coefficients y minimise the training loss, with the penalty `exp(x_k)` on feature k.
        In the outer problem, x minimises the validation loss plus `(l2/2) x'x`.
        """
        self._l2 = l2
        self._features = a = torch.tensor(data.features, dtype=torch.float64)
        self._labels = b = torch.tensor(data.labels, dtype=torch.float64)
        # Each node trains on the first half of its records, and validates on the second one.
        halves = [np.array_split(np.array(part), 2) for part in parts]
        self.train = [first for first, _ in halves]
        self.validation = [second for _, second in halves]
        # With these two means, the inner solution is `y(x) = (gram + diag(exp x))^-1 moment`.
        self._gram = torch.stack([a[part].T @ a[part] / len(part) for part in self.train]).mean(0)
        self._moment = torch.stack([a[part].T @ b[part] / len(part) for part in self.train]).mean(0)

    def inner(self, node: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the penalised loss of each training record of a node."""
        return (self._squared_errors(self.train[node], y) + x.exp() @ y**2) / 2

    def outer(self, node: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the loss of each validation record of a node, with the penalty on x."""
        return (self._squared_errors(self.validation[node], y) + self._l2 * x @ x) / 2

    def outer_loss(self, x: torch.Tensor, _y: torch.Tensor) -> torch.Tensor:
        """Return the mean outer function at x, with the exact inner solution in place of y."""
        exact_y = torch.linalg.solve(self._gram + x.exp().diag(), self._moment)
        by_node = [self.outer(node, x, exact_y).mean() for node in range(len(self.validation))]
        return torch.stack(by_node).mean()

    def squared_hypergradient(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the squared norm of the gradient of `outer_loss` with respect to x."""
        return torch.func.grad(self.outer_loss)(x, y).square().sum()

    def _squared_errors(self, records: np.ndarray, y: torch.Tensor) -> torch.Tensor:
        return (self._features[records] @ y - self._labels[records]) ** 2


@dataclass(frozen=True, kw_only=True)
class TuningParameters(Records):
    """Bilevel tuning of ridge regression, in which feature k has the penalty `exp(x_k) y_k^2 / 2`.

    The coefficients y minimise the function `inner`: the mean of `(a'y - b)^2 / 2` on the first half of each node's
    records, plus the penalties. The outer function is the same mean on the second half, plus `(l2/2) x'x`. The metrics
    `outer_loss` and `hypergradient`, its squared gradient, use the exact inner solution.

    Attributes:
        l2: weight of the penalty `(l2/2) x'x` in the outer function.
    """

    l2: NonNegativeFloat = 0.01

    def from_records(self, data: Data, parts: Parts, seed: int) -> Problem:
        """Return the bilevel problem of tuning ridge regression, where node i has the records `parts[i]`.

        The outer variable x has the logarithm of each feature's penalty, and minimises the validation loss. The inner
        variable y has the coefficients, and minimises the penalised training loss.
        """
        if min(map(len, parts)) < 2:
            raise InputError("problem.partition: a node has only one record. Give every node at least two")
        if data.task != "regression":
            raise InputError(f"problem.data: {data.name!r} has classes as labels. Use data with numbers as labels")
        ridge = _RidgeFunctions(data, parts, self.l2)
        n = len(parts)
        dim = data.features.shape[1]
        sizes = {"x": dim, "y": dim}
        inner = Formula(ridge.inner, n, sizes, records=[len(part) for part in ridge.train])
        tuning = Formula(
            ridge.outer,
            n,
            sizes,
            records=[len(part) for part in ridge.validation],
            functions={"inner": inner},
            metrics={"outer_loss": ridge.outer_loss, "hypergradient": ridge.squared_hypergradient},
        )
        tuning.kind = "ridge_tuning"
        tuning.notes = data.notes
        return tuning
