"""Factors gamma of the correction in FZooS."""

from __future__ import annotations

import math

import torch

from fedsim.surrogate.history import History


def best_gamma(drift: torch.Tensor, correction: torch.Tensor) -> float:
    """Return the factor gamma in [0, 1] for which `gamma * correction` is nearest to `drift`.

    It is `<drift, correction> / ||correction||^2`, clipped. See Proposition 1 of FZooS, whose appendix omits the
    square.
    """
    squared_norm = float(correction @ correction)
    if squared_norm == 0.0:
        return 0.0
    return min(1.0, max(0.0, float(drift @ correction) / squared_norm))


def theoretical_gamma(history: History, x: torch.Tensor, heterogeneity: float, clients: int, features: int) -> float:
    """Return gamma in [0, 1], the length of the gradient correction by Corollary 2 of FZooS (arXiv 2308.04077).

    It is `heterogeneity / (heterogeneity + 2 error)`, so the correction is weak if the surrogates have a large error.
    Call `history.gradient(x)` first: it sets `history.noise` and `history.value_range` for the queries near x.
    """
    # The paper's error is `omega * variance + N epsilon` for N clients. It gives only the order of epsilon, 1/features.
    omega = len(x) + 2.0 * (math.sqrt(len(x)) + 1.0) * math.log(10.0)  # The logarithm is ln(1/delta), for delta = 0.1.
    error = omega * _remaining_gradient_variance(history, x) + clients / features
    # The error refers to values that are scaled to [0, 1]. Their squared range converts it to the function's units.
    return heterogeneity / (heterogeneity + 2.0 * history.value_range**2 * error)


def _remaining_gradient_variance(history: History, x: torch.Tensor) -> float:
    """Return FZooS's bound on the variance of a gradient component at x, given the n queries of a client.

    It is the prior variance minus `4 iota k'(iota)^2 / (dim + noise dim / n)`. Here, k' is the kernel's derivative with
    respect to the squared distance.
    """
    dim = len(x)
    iota = history.mean_square_distance(x)  # Proposition 2 prints iota^2, but its proof has iota.
    # `kernel.slope` returns -2 k'.
    k_prime = -0.5 * float(history.kernel.slope(torch.tensor(iota, dtype=torch.float64)))
    explained_variance = 4.0 * iota * k_prime**2 / (dim + history.noise * dim / max(1, history.count))
    prior_variance = history.kernel.curvature
    return max(0.0, prior_variance - explained_variance)
