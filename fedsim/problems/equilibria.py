"""Equilibria with known solutions: a quadratic game, and resource allocation with a coupled constraint."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Problem
from fedsim.api.ranges import Count, Finite, NonNegativeFloat
from fedsim.problems.formula import Formula
from fedsim.problems.parameters import Parameters


def irregular_numbers(phase: float, *shape: int) -> NDArray[np.float64]:
    """Return `w[i, j, k] = sin(phase + (i + 1)(j + 2)(k + 3))`: irregular numbers that any program can reproduce."""
    i, j, k = np.indices(shape)
    return np.sin(phase + (i + 1) * (j + 2) * (k + 3))


def _saddle_point(a: torch.Tensor, b: torch.Tensor, c: torch.Tensor, l2: float) -> torch.Tensor:
    """Return the point `(x, y)` at which the gradient of `(l2/2)(x'x - y'y) + x'a y + b'x - c'y` is 0."""
    ridge = l2 * torch.eye(len(a), dtype=a.dtype)
    # The equations are `l2 x + a y = -b` and, with the sign reversed, `-a'x + l2 y = -c`.
    x_rows = torch.cat([ridge, a], dim=1)
    y_rows = torch.cat([-a.T, ridge], dim=1)
    return torch.linalg.solve(torch.cat([x_rows, y_rows]), -torch.cat([b, c]))


@dataclass(frozen=True)
class GameParameters(Parameters):
    """Quadratic game: minimum over x and maximum over y of `f_i = (l2/2)(x'x - y'y) + x'A_i y + b_i'x - c_i'y`.

    With `w(i, j, k) = sin(phase + (i + 1)(j + 2)(k + 3))`, the coefficients are `A_i = I + w(i, j, k) / 2`,
    `b_ij = w(i, j, dim)` and `c_ij = w(i, j, dim + 1)`.

    Attributes:
        dim: length of x and of y.
        l2: weight of the squares. With 0, the game is bilinear.
        phase: number that selects the coefficients.
    """

    dim: Count = 3
    l2: NonNegativeFloat = 0.1
    phase: Finite = 0.0

    def problem(self, n: int, seed: int, base: Path) -> Problem:
        """Return the game of n nodes: minimise `(l2/2)(x'x - y'y) + x'a y + b'x - c'y` over x, maximise over y."""
        d = self.dim
        l2 = self.l2
        # A node's first d columns give its matrix a, and the last two its vectors b and c.
        w = torch.from_numpy(irregular_numbers(self.phase, n, d, d + 2))
        a = torch.eye(d, dtype=w.dtype) + w[..., :d] / 2
        b = w[..., d]
        c = w[..., d + 1]

        def value(i: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            return l2 / 2 * (x @ x - y @ y) + x @ a[i] @ y + b[i] @ x - c[i] @ y

        solution = _saddle_point(a.mean(0), b.mean(0), c.mean(0), l2)
        game = Formula(value, n, {"x": d, "y": d}, maximised=["y"], solution=solution)
        game.kind = "game"
        return game


@dataclass(frozen=True)
class AllocationParameters(Parameters):
    """Resource allocation: minimise the costs `sum_j a_ij x_ij^2 / 2` of all nodes, subject to `sum_i x_i = sum_i d_i`.

    The problem is the equilibrium of the Lagrangian `f_i = sum_j a_ij x_ij^2 / 2 + y'(x_i - d_i)`, with a shared price
    y and private amounts x_i. With w as in `game`, `a_ij = 2 + w(i, j, 0)` and `d_ij = 1 + w(i, j, 1)`.

    Attributes:
        dim: number of resources, which is the length of y and of each x_i.
        phase: number that selects the coefficients.
    """

    dim: Count = 2
    phase: Finite = 0.0

    def problem(self, n: int, seed: int, base: Path) -> Problem:
        """Return the game in which n nodes meet their total demand for resources at the least total cost.

        Its variables are the prices y, which all nodes share, and each node's own amounts x, which it never sends
        (`private`). Node i pays `sum_j cost_factors[i, j] * x[j]^2 / 2`.
        """
        irregular = torch.from_numpy(irregular_numbers(self.phase, n, self.dim, 2))
        cost_factors = 2 + irregular[..., 0]
        demand = 1 + irregular[..., 1]

        def lagrangian(i: int, y: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
            return cost_factors[i] @ x**2 / 2 + y @ (x - demand[i])

        # The Lagrangian is least at `x_i = -y / cost_factors[i]`. Setting `sum_i x_i = sum_i demand[i]` gives y.
        price = -demand.sum(0) / (1 / cost_factors).sum(0)
        amounts = -price / cost_factors
        solution = torch.cat([price.expand_as(amounts), amounts], dim=1)  # one row `[y, x_i]` for each node
        parts = {"y": self.dim, "x": self.dim}
        # `private` applies to the last of the parts, x.
        allocation = Formula(lagrangian, n, parts, maximised=["y"], private=True, solution=solution)
        allocation.kind = "allocation"
        return allocation
