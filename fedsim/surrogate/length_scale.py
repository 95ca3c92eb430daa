"""Fit of the length scale by maximum likelihood on a grid. Clients can add up their likelihoods."""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.surrogate.kernels import Kernel, Name, lower_squared_distances
from fedsim.surrogate.posterior import log_likelihood

N_LENGTH_SCALES = 16


def grid(dim: int) -> NDArray[np.float64]:
    """Return the grid of length scales `[N_LENGTH_SCALES]`.

    It is logarithmically spaced, from 0.03 to 10 times the diagonal of the unit cube.
    """
    return math.sqrt(dim) * np.logspace(-1.5, 1.0, N_LENGTH_SCALES)


def likelihoods(name: Name, points: torch.Tensor, values: torch.Tensor, noise: float) -> torch.Tensor:
    """Return the log marginal likelihood of one client's values at every length scale of the grid."""
    centred = points - points.mean(dim=0)
    squares = lower_squared_distances(centred, (centred * centred).sum(dim=1))
    by_scale = [log_likelihood(Kernel(name, float(s)), squares, values, noise) for s in grid(points.shape[1])]
    return torch.tensor(by_scale, dtype=torch.float64)


def _peak_of_parabola(left: float, middle: float, right: float) -> float:
    """Return where the parabola through these values at -1, 0 and 1 is largest, or 0 if it has no maximum."""
    second_difference = left - 2.0 * middle + right
    if second_difference < 0.0:
        return 0.5 * (left - right) / second_difference
    return 0.0


def most_likely_scale(likelihood: torch.Tensor, dim: int) -> float:
    """Return the length scale with the highest likelihood, refined by a parabola through the neighbouring grid points.

    To obtain the joint fit of several clients, add up their likelihoods on the grid first.
    """
    scales = grid(dim)
    top = int(likelihood.argmax())
    if float(likelihood.min()) == float(likelihood.max()):
        # Equal likelihoods give no information, so the middle of the grid is used.
        return float(scales[N_LENGTH_SCALES // 2])
    if top in (0, N_LENGTH_SCALES - 1):
        # A parabola needs a neighbour on both sides.
        return float(scales[top])
    shift = _peak_of_parabola(*likelihood[top - 1 : top + 2].tolist())
    # `shift` is measured in steps of the grid, and each step multiplies the scale by the same factor.
    log_spacing = math.log(scales[1] / scales[0])
    return float(scales[top]) * math.exp(shift * log_spacing)
