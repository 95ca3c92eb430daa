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
        """Return the problem."""
        if min(map(len, parts)) < 2:
            raise InputError("problem.partition: a node has only one record. Give every node at least two")
        if data.task != "regression":
            raise InputError(f"problem.data: {data.name!r} has classes as labels. Use data with numbers as labels")
        a = torch.tensor(data.features, dtype=torch.float64)
        b = torch.tensor(data.labels, dtype=torch.float64)
        # Each node trains on the first half of its records, and validates on the second one.
        train, validation = zip(*(np.array_split(np.array(part), 2) for part in parts), strict=True)
        n = len(train)
        sizes = {"x": a.shape[1], "y": a.shape[1]}
        # With these two means, the inner solution is `y(x) = (gram + diag(exp x))^-1 moment`.
        gram = torch.stack([a[part].T @ a[part] / len(part) for part in train]).mean(0)
        moment = torch.stack([a[part].T @ b[part] / len(part) for part in train]).mean(0)

        def inner(i: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            return ((a[train[i]] @ y - b[train[i]]) ** 2 + x.exp() @ y**2) / 2

        def outer(i: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            return ((a[validation[i]] @ y - b[validation[i]]) ** 2 + self.l2 * x @ x) / 2

        def outer_loss(x: torch.Tensor) -> torch.Tensor:
            y = torch.linalg.solve(gram + x.exp().diag(), moment)
            return torch.stack([outer(i, x, y).mean() for i in range(n)]).mean()

        metrics = {
            "outer_loss": lambda x, _: outer_loss(x),
            "hypergradient": lambda x, _: torch.func.grad(outer_loss)(x).square().sum(),
        }
        functions = {"inner": Formula(inner, n, sizes, records=[len(part) for part in train])}
        tuning = Formula(
            outer, n, sizes, records=[len(part) for part in validation], functions=functions, metrics=metrics
        )
        tuning.kind = "ridge_tuning"
        tuning.notes = data.notes
        return tuning
