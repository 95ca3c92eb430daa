"""Factors gamma of the correction in FZooS."""

from __future__ import annotations

import math

import torch

from fedsim.surrogate.history import History


def best_length(drift: torch.Tensor, correction: torch.Tensor) -> float:
    """Return the factor gamma in [0, 1] for which `gamma * correction` is nearest to `drift`.

    It is `<drift, correction> / ||correction||^2`, clipped. See Proposition 1 of FZooS, whose appendix omits the
    square.
    """
    squared_norm = float(correction @ correction)
    if squared_norm == 0.0:
        return 0.0
    return min(1.0, max(0.0, float(drift @ correction) / squared_norm))


def theory_length(history: History, x: torch.Tensor, heterogeneity: float, clients: int, features: int) -> float:
    """Return the factor gamma of the gradient correction that Corollary 2 of FZooS (arXiv 2308.04077) recommends.

    It is `G / (G + 2 error)`, so the correction is weak if the surrogates have a large error. G is `heterogeneity`, and
    `error = omega (kappa - 4 iota k'(iota)^2 / (d + sigma^2 d / n)) + N epsilon`, where:

    - `omega = d + 2 (sqrt(d) + 1) ln(1/delta)`, with delta = 0.1 and the dimension d;
    - kappa is the prior variance of a component of the gradient, and sigma^2 is the variance of the noise;
    - iota is the mean squared distance of x to the client's n queries (Proposition 2 prints iota^2, but its proof
      has iota);
    - k' is the kernel's derivative with respect to the squared distance;
    - N is `clients`, and `epsilon = 1/M` for M `features` (the paper gives only its order).

    Call this function after `history.gradient(x)`, because it uses the noise and spread of that window.
    """
    dim = len(x)
    iota = history.mean_square_distance(x)
    omega = dim + 2.0 * (math.sqrt(dim) + 1.0) * math.log(10.0)
    # `kernel.slope` returns -2 k'.
    slope = -0.5 * float(history.kernel.slope(torch.tensor(iota, dtype=torch.float64)))
    explained_variance = 4.0 * iota * slope**2 / (dim + history.noise * dim / max(1, history.count))
    error = omega * max(0.0, history.kernel.curvature - explained_variance) + clients / features
    # The error refers to values that are scaled to [0, 1]. Their squared range converts it to the function's units.
    return heterogeneity / (heterogeneity + 2.0 * history.spread**2 * error)
