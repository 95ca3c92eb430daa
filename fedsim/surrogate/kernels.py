"""Isotropic kernels with prior variance 1, as functions of squared distances."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

Name = Literal["se", "matern52"]


@dataclass(frozen=True)
class Kernel:
    """Squared exponential `exp(-r^2 / (2 l^2))`, or Matern-5/2 `(1 + u + u^2/3) exp(-u)` with `u = sqrt(5) r / l`.

    Attributes:
        name: se or matern52.
        scale: length scale l, in units of the points.
    """

    name: Name
    scale: float

    def value(self, squared: torch.Tensor) -> torch.Tensor:
        """Return `k` for squared distances. The function overwrites `squared`."""
        if self.name == "se":
            # Squared exponential: exp(-r^2 / (2 scale^2)).
            return squared.mul_(-0.5 / self.scale**2).exp_()
        # Matern-5/2: (1 + u + u^2 / 3) exp(-u) with u = sqrt(5) r / scale, computed in place.
        u = squared.sqrt_().mul_(math.sqrt(5.0) / self.scale)
        polynomial = u * (1.0 / 3.0) + 1.0
        polynomial.mul_(u).add_(1.0)
        return u.neg_().exp_().mul_(polynomial)

    def slope(self, squared: torch.Tensor) -> torch.Tensor:
        """Return q such that `grad_x k(x, x') = -q (x - x')`, given the squared distances `||x - x'||^2`.

        The kernel is the squared exponential ("se"), or else Matern-5/2.
        """
        if self.name == "se":
            return torch.exp(squared * (-0.5 / self.scale**2)) / self.scale**2
        u = squared.sqrt() * (math.sqrt(5.0) / self.scale)
        return (5.0 / (3.0 * self.scale**2)) * (1.0 + u) * torch.exp(-u)

    @property
    def gradient_variance(self) -> float:
        """kappa, the prior variance of every component of the gradient."""
        return (1.0 if self.name == "se" else 5.0 / 3.0) / self.scale**2

    def frequencies(self, count: int, dim: int, rng: np.random.Generator) -> NDArray[np.float64]:
        """Return samples `[count, dim]` from the kernel's spectral density at length scale 1."""
        z = rng.standard_normal((count, dim))
        # The density is normal for the squared exponential, and Student's t with 5 degrees of freedom for Matern-5/2.
        if self.name == "se":
            return z
        return z * np.sqrt(5.0 / rng.chisquare(5.0, size=(count, 1)))


def squared_distances(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Return `||a_i - b_j||^2` `[m, n]`, computed from the Gram matrix.

    Centre the points first, to avoid cancellation.
    """
    products = a @ b.T
    # In place: ||a_i||^2 - 2 a_i . b_j + ||b_j||^2. Rounding errors can make this negative, so it is clamped.
    return products.mul_(-2.0).add_((a * a).sum(dim=1)[:, None]).add_((b * b).sum(dim=1)[None]).clamp_(min=0.0)


def lower_gram(rows: torch.Tensor, factor: float) -> torch.Tensor:
    """Return `factor rows rows'` on and below the diagonal, and 0 above it, for `rows [n, k]` in float64.

    This takes half of the time of a full matrix product.
    """
    if not len(rows):
        return rows.new_zeros((0, 0))
    # BLAS stores matrices by columns, so `rows.T` needs no copy. `trans=1` undoes the transposition.
    return torch.from_numpy(_syrk()(factor, rows.numpy().T, trans=1, lower=1))


@cache
def _syrk() -> Any:
    """Return the BLAS routine that computes one triangle of the product of a matrix with its transpose."""
    from scipy.linalg import get_blas_funcs

    return get_blas_funcs("syrk", dtype=np.float64)


def lower_squared_distances(z: torch.Tensor, squared_norms: torch.Tensor) -> torch.Tensor:
    """Return a matrix `[n, n]` that has `||z_i - z_j||^2` on and below its diagonal. Its other entries are meaningless.

    A Cholesky factorisation only reads this lower triangle.

    Args:
        z: the points, `[n, dim]`. The caller must have centred them, because large norms would cause cancellation.
        squared_norms: `||z_i||^2` of each point, `[n]`.
    """
    # The squared distance is built in place from its three terms: -2 z_i . z_j + ||z_j||^2 + ||z_i||^2.
    squares = lower_gram(z, factor=-2.0)
    squares.add_(squared_norms)
    squares.add_(squared_norms[:, None])
    return squares.clamp_(min=0.0)  # Rounding errors can make an entry negative.
