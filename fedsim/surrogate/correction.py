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

        gamma = heterogeneity / (heterogeneity + 2 error)

    The correction compensates for differences between the clients, but it adds the error of their surrogates. So gamma
    is near 1 if the differences dominate, and near 0 if the error does.

    Args:
        history: the queries of a client. Call `history.gradient(x)` first, which sets its `noise` and `value_range`.
        x: the client's current point, `[dim]`.
        heterogeneity: a bound on the mean squared distance between the clients' gradients and the global one.
        clients: the number of clients.
        features: the number of random features that approximate a surrogate.
    """
    scaled_error = _scaled_surrogate_error(history, x, clients, features)
    # This error refers to values that are scaled to [0, 1]. Their squared range converts it to the function's units.
    twice_error = 2.0 * history.value_range**2 * scaled_error
    return heterogeneity / (heterogeneity + twice_error)


def _scaled_surrogate_error(history: History, x: torch.Tensor, n_clients: int, n_features: int) -> float:
    """Return the bound of FZooS on the squared error of the surrogates' gradients at x, for values scaled to [0, 1].

    The error has two sources: the limited number of queries, and the approximation by random features.
    """
    dim = len(x)
    # With probability 1 - delta, the squared error of a gradient is at most omega times the variance of a component.
    log_inverse_delta = math.log(10.0)  # delta = 0.1
    omega = dim + 2.0 * (math.sqrt(dim) + 1.0) * log_inverse_delta
    error_from_queries = omega * _remaining_gradient_variance(history, x)
    # Each client adds an error of the order 1 / n_features. The paper gives no constant for it, so 1 is used.
    error_from_features = n_clients / n_features
    return error_from_queries + error_from_features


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
