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
    """Return gamma in [0, 1], the weight of the gradient correction by Corollary 2 of FZooS (arXiv 2308.04077).

    The weight is small if the surrogates have a large error. `clients` is the number of clients, and `features` that of
    the random features. Call `history.gradient(x)` first: it sets `history.noise` and `history.value_range` for the
    queries near x.
    """
    dim = len(x)
    log_inverse_delta = math.log(10.0)  # The error bound may fail with the probability delta = 0.1.
    omega = dim + 2.0 * (math.sqrt(dim) + 1.0) * log_inverse_delta
    # The paper's error is `omega * variance + clients * epsilon`. It gives only the order of epsilon, 1 / features.
    scaled_error = omega * _remaining_gradient_variance(history, x) + clients / features
    # The error refers to values that are scaled to [0, 1]. Their squared range converts it to the function's units.
    twice_error_in_function_units = 2.0 * history.value_range**2 * scaled_error
    return heterogeneity / (heterogeneity + twice_error_in_function_units)


def _remaining_gradient_variance(history: History, x: torch.Tensor) -> float:
    """Return a bound on the variance of a gradient component at x that remains after the n queries of a client.

    By Proposition 2 of FZooS (arXiv 2308.04077), the queries reduce the prior variance by `4 iota k'(iota)^2 / (dim +
    noise dim / n)`. Here, iota is the mean squared distance from x to the queries, and k' is the kernel's derivative
    with respect to the squared distance.
    """
    dim = len(x)
    iota = history.mean_square_distance(x)  # The paper's statement squares iota, but its proof does not.
    # `kernel.slope` returns -2 k'.
    k_prime = -0.5 * float(history.kernel.slope(torch.tensor(iota, dtype=torch.float64)))
    explained_variance = 4.0 * iota * k_prime**2 / (dim + history.noise * dim / max(1, history.count))
    return max(0.0, history.kernel.gradient_variance - explained_variance)
