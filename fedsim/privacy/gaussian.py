"""Exact accounting of Gaussian releases (Dong, Roth & Su, *Gaussian differential privacy*, JRSS B 84(1), 2022).

A release whose noise is z times its sensitivity is mu-GDP with mu = 1/z. For a sequence of releases, mu is the square
root of the sum of squares, even if releases depend on earlier ones. The relation to (epsilon, delta) is

    delta(eps) = Phi(-eps/mu + mu/2) - e^eps Phi(-eps/mu - mu/2).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any, cast

RTOL: Any = 1e-14
LARGE_MU = 1e3  # from about here on, epsilon and mu^2 / 2 cancel each other in too many digits


def delta_of(epsilon: float, mu: float) -> float:
    """Return the delta at which a mu-GDP mechanism is (epsilon, delta)-DP."""
    from scipy.special import erfcx, log_ndtr, ndtr

    if mu == 0:
        return 0.0
    if mu > LARGE_MU:
        # With a, b = -epsilon/mu +- mu/2, the second term is exp(-a^2/2) erfcx(-b/sqrt(2)) / 2, without large factors.
        a = -epsilon / mu + mu / 2
        return float(ndtr(a) - math.exp(-a * a / 2) * erfcx((mu - a) / math.sqrt(2)) / 2)
    # delta = Phi(-epsilon/mu + mu/2) - exp(epsilon) Phi(-epsilon/mu - mu/2). Logarithms avoid an overflow.
    log_first = float(log_ndtr(-epsilon / mu + mu / 2))
    if log_first == -math.inf:
        return 0.0
    log_second = epsilon + float(log_ndtr(-epsilon / mu - mu / 2))
    return -math.exp(log_first) * math.expm1(min(log_second - log_first, 0.0))


@lru_cache(maxsize=4096)
def epsilon_of(mu: float, delta: float) -> float:
    """Return the smallest epsilon of a mu-GDP mechanism at this delta, or `inf` for infinite mu.

    The relative error is at most 1e-12.
    """
    if mu == 0 or delta_of(0.0, mu) <= delta:
        return 0.0
    if math.isinf(mu):
        return math.inf
    # delta decreases with epsilon. Find an epsilon that is large enough, and then search below it.
    high = 1.0
    while delta_of(high, mu) > delta:
        high *= 2
    return _root(lambda epsilon: delta_of(epsilon, mu) - delta, 0.0, high)


@lru_cache(maxsize=256)
def mu_of(epsilon: float, delta: float) -> float:
    """Return the largest mu for which a mu-GDP mechanism is (epsilon, delta)-DP, with a relative error of 1e-12."""
    # delta increases with mu. Find a mu that is too large, and then search below it.
    high = 1.0
    while delta_of(epsilon, high) < delta:
        high *= 2
    low = high / 2 if high > LARGE_MU else 1e-12
    return _root(lambda mu: delta_of(epsilon, mu) - delta, low, high)


def _root(function: Callable[[float], float], low: float, high: float) -> float:
    """Return the root between `low` and `high`. The absolute tolerance is negligible, so only `RTOL` matters."""
    from scipy.optimize import brentq

    return cast(float, brentq(function, low, high, xtol=1e-300, rtol=RTOL, maxiter=500))
