"""Synthetic black boxes: the FZooS quadratic, and standard test functions with a shift and rotation per client."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import torch

from fedsim.api.ranges import Count, NonNegativeFloat
from fedsim.data.draws import generator
from fedsim.errors import InputError
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.parameters import Parameters, Seed

REFLECTIONS = 8  # the product of an even number of reflections is a rotation


@dataclass(frozen=True)
class SyntheticQuadraticParameters(Parameters):
    """The synthetic quadratic of FZooS. The `f_i` differ and may be non-convex, but their mean is always the same.

    Attributes:
        dim: length of x.
        heterogeneity: difference between the clients, the constant C of the paper.
        noise: standard deviation of the noise in every queried value.
        seed: seed of the coefficients and the initial point. They are sampled as in the authors' code, which uses the
            seeds 1234 to 1238.
    """

    dim: Count = 300
    heterogeneity: NonNegativeFloat = 5.0
    noise: NonNegativeFloat = 0.0
    seed: Seed | None = None

    def problem(self, n: int, seed: int, base: Path) -> SyntheticQuadratic:
        """Return the problem for n clients."""
        return SyntheticQuadratic(n, self.dim, self.heterogeneity, self.noise, seed if self.seed is None else self.seed)


class SyntheticQuadratic(BlackBox):
    """With `u = 20 x - 10`: `f_i = (1/(10 d)) [sum_j (1 + C (a_ij - 1/N)) u_j^2 + sum_j (1 + C (b_ij - 1/N)) u_j + 1]`.

    `(a_1j .. a_Nj)` and `(b_1j .. b_Nj)` are Dirichlet(1/N, .., 1/N), so that the mean is
    `(1/(10 d)) [sum_j (u_j^2 + u_j) + 1]` for every C. Its minimiser is x = 0.475, with the value `-0.025 + 0.1 / d`.

    Reference: arXiv 2308.04077, section 6.1.
    """

    kind = "synthetic_quadratic"
    has_gradient = True

    def __init__(self, n: int, dim: int, heterogeneity: float, noise: float, seed: int) -> None:
        """Draw the factors of `f_i = (sum_j (square_ij u_j^2 + linear_ij u_j) + 1) / (10 dim)`, where `u = 20 x - 10`.

        Each factor has the mean 1 over the n clients, and `heterogeneity` scales its deviations.
        """
        super().__init__(n, dim, noise)
        rng = np.random.RandomState(seed % 2**32)  # same random numbers as in the code of the FZooS paper

        def draw_factors() -> torch.Tensor:
            shares = rng.dirichlet(np.full(n, 1.0 / n), size=dim).T  # `[n, dim]`, and each column adds up to 1
            return torch.from_numpy(1.0 + heterogeneity * (shares - 1.0 / n))

        self._square_factors = draw_factors()
        self._linear_factors = draw_factors()
        self._start = torch.from_numpy(rng.uniform(0.0, 1.0, dim))

    def evaluate(self, points: torch.Tensor, node: int) -> torch.Tensor:
        """Return `(sum_j (square_j u_j^2 + linear_j u_j) + 1) / (10 dim)` at each point, with the node's factors."""
        u = 20.0 * points - 10.0  # maps the unit cube to [-10, 10]
        terms = (self._square_factors[node] * u + self._linear_factors[node]) * u
        return terms.sum(dim=1).add(1.0) / (10.0 * self.dim)

    def optimum(self) -> torch.Tensor:
        """Return the minimiser of the mean: `u^2 + u` is least at `u = 20 x - 10 = -0.5`."""
        return torch.full((self.dim,), 0.475, dtype=torch.float64)


def rosenbrock(u: torch.Tensor) -> torch.Tensor:
    """Return `sum_j 100 (u_{j+1} - u_j^2)^2 + (1 - u_j)^2` of rows; 0 at 1."""
    return (100.0 * (u[:, 1:] - u[:, :-1] ** 2) ** 2 + (1.0 - u[:, :-1]) ** 2).sum(dim=1)


def ackley(u: torch.Tensor) -> torch.Tensor:
    """Return `-20 exp(-0.2 rms(u)) - exp(mean cos 2 pi u) + 20 + e` of rows; 0 at 0."""
    rms = (u * u).mean(dim=1).clamp(min=1e-300).sqrt()  # The clamp keeps the gradient of the root finite at 0.
    return -20.0 * torch.exp(-0.2 * rms) - torch.exp(torch.cos(2.0 * math.pi * u).mean(dim=1)) + 20.0 + math.e


def levy(u: torch.Tensor) -> torch.Tensor:
    """Return Levy's function of rows; 0 at 1."""
    w = 1.0 + (u - 1.0) / 4.0
    first = torch.sin(math.pi * w[:, 0]) ** 2
    middle = ((w[:, :-1] - 1.0) ** 2 * (1.0 + 10.0 * torch.sin(math.pi * w[:, :-1] + 1.0) ** 2)).sum(dim=1)
    last = (w[:, -1] - 1.0) ** 2 * (1.0 + torch.sin(2.0 * math.pi * w[:, -1]) ** 2)
    return first + middle + last


def rastrigin(u: torch.Tensor) -> torch.Tensor:
    """Return `10 d + sum_j u_j^2 - 10 cos(2 pi u_j)` of rows; 0 at 0."""
    return (u * u - 10.0 * torch.cos(2.0 * math.pi * u) + 10.0).sum(dim=1)


@dataclass(frozen=True)
class Standard:
    """A test function, its usual box, the value of all coordinates of its minimiser, and its smallest dimension."""

    function: Callable[[torch.Tensor], torch.Tensor]
    box: tuple[float, float]
    minimiser: float
    min_dim: int = 1


STANDARD = {
    "rosenbrock": Standard(rosenbrock, (-5.0, 10.0), 1.0, min_dim=2),
    "ackley": Standard(ackley, (-32.768, 32.768), 0.0),
    "levy": Standard(levy, (-10.0, 10.0), 1.0),
    "rastrigin": Standard(rastrigin, (-5.12, 5.12), 0.0),
}


@dataclass(frozen=True)
class TestFunctionParameters(Parameters):
    """A standard test function on its usual box, with a different shift and rotation for each client.

    Attributes:
        function: `rosenbrock`, `ackley`, `levy` or `rastrigin`.
        dim: length of x, at least 1, or 2 for `rosenbrock`.
        shift: standard deviation of the random shifts of the clients, in units of half the box width.
        rotate: rotate the function of every client around its minimiser. The rotation is a product of 8 random
            reflections. In more than 8 dimensions it only acts on a random subspace of dimension 8.
        noise: standard deviation of the noise in every queried value.
        seed: seed of the shifts, rotations and the initial point. The default is the data seed of the scenario.
    """

    __test__: ClassVar[bool] = False
    function: Literal["rosenbrock", "ackley", "levy", "rastrigin"]
    dim: Count = 20
    shift: NonNegativeFloat = 0.05
    rotate: bool = True
    noise: NonNegativeFloat = 0.0
    seed: Seed | None = None

    def problem(self, n: int, seed: int, base: Path) -> ShiftedFunction:
        """Return the problem for n clients.

        Raises:
            InputError: `dim` is too small for this function.
        """
        min_dim = STANDARD[self.function].min_dim
        if self.dim < min_dim:
            raise InputError(f"problem.dim: got {self.dim}, but {self.function} needs at least {min_dim}")
        return ShiftedFunction(self, n, seed if self.seed is None else self.seed)


class ShiftedFunction(BlackBox):
    """`f_i(x) = f(x* + R_i (u - x* - s_i))` with the minimiser `x* + s_i`, where u is x in the units of the usual box.

    `R_i` is a product of reflections, so that no `dim x dim` matrix is needed.
    """

    kind = "test_function"
    has_gradient = True

    def __init__(self, p: TestFunctionParameters, n: int, seed: int) -> None:
        super().__init__(n, p.dim, p.noise)
        self._p = p
        self._standard = STANDARD[p.function]
        rng = generator(seed, "test function")
        low, high = self._standard.box
        shifts = p.shift * (high - low) / 2.0 * rng.standard_normal((n, p.dim))
        # A node's rotation is a product of reflections, which are stored as unit normals `[n, reflections, dim]`.
        normals = rng.standard_normal((n, REFLECTIONS if p.rotate else 0, p.dim))
        self._shifts = torch.from_numpy(shifts)
        self._normals = torch.from_numpy(normals / np.linalg.norm(normals, axis=2, keepdims=True))
        # The initial point is in the unit cube, whereas the shifts are in the units of the function's box.
        self._start = torch.from_numpy(rng.uniform(0.0, 1.0, p.dim))

    def in_user_units(self, x: torch.Tensor) -> torch.Tensor:
        low, high = self._standard.box
        return low + (high - low) * self.inside(x.double())

    def evaluate(self, points: torch.Tensor, node: int) -> torch.Tensor:
        """Return the node's shifted and rotated test function at `points [count, dim]` of the unit cube."""
        low, high = self._standard.box
        unshifted_minimiser = self._standard.minimiser
        points_in_box = low + (high - low) * points
        # The offsets are relative to the node's minimiser. The reflections rotate them around this point.
        offsets = points_in_box - unshifted_minimiser - self._shifts[node]
        for normal in self._normals[node]:
            offsets = offsets - 2.0 * (offsets * normal).sum(dim=1, keepdim=True) * normal
        return self._standard.function(offsets + unshifted_minimiser)

    def facts(self) -> dict[str, Any]:
        return {"function": self._p.function, "real_box": list(self._standard.box)}
