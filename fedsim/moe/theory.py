"""Theory of routing problems: metrics of loads, the sampling floor, the curvature of the dual function, and the regret.

The curvature is the Laplacian of tie densities h: `Hessian F = T Lap(h)`. h_kk' is the density at 0 of the difference
between the biased scores of the experts k and k', if these are the K-th and (K+1)-th. The eigenvalues determine how the
regret grows. These growth laws are asymptotic. They were derived for fedsim and are not quoted from a paper.
"""

from __future__ import annotations

import math
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.moe.oracle import exact_prices
from fedsim.moe.selection import select
from fedsim.moe.streams import hosts_of_experts

Floats = NDArray[np.float64]
# The gaps between scores from which the density of ties is estimated.
WANTED_GAPS_PER_EXPERT = 20
MIN_SHARE_OF_GAPS = 0.05
MAX_SHARE_OF_GAPS = 0.3
# The search for the best fixed bias.
TOKENS_FOR_FIRST_GUESS = 32768
NEWTON_STEPS = 8
_LOAD_METRICS = ("maxvio", "min_load", "overload", "load_cv", "host_maxvio", "dead")


def load_metrics(loads: Floats, hosts: int) -> dict[str, float]:
    """Return metrics of the loads `[layers, E]`. All are 0 if a layer has routed no token yet.

    `dead` counts the experts without a token, added up over the layers. The other metrics use each load divided by its
    layer's mean load, and are averaged over the layers:

    - maxvio: the largest relative load, minus 1.
    - host_maxvio: the same for whole hosts, whose loads determine the time of a step.
    - min_load: the smallest relative load.
    - overload: the mean excess of the relative loads over 1.
    - load_cv: their standard deviation.
    """
    return {name: _load_metric(name, loads, hosts) for name in _LOAD_METRICS}


def _load_metric(name: str, loads: Floats, hosts: int) -> float:
    """Return one of the `load_metrics`."""
    mean_load = loads.mean(axis=1, keepdims=True)
    if not (mean_load > 0).all():
        return 0.0
    relative = loads / mean_load
    n_experts = loads.shape[1]
    match name:
        case "maxvio":
            return float((relative.max(axis=1) - 1).mean())
        case "min_load":
            return float(relative.min(axis=1).mean())
        case "overload":
            return float((np.maximum(relative - 1, 0).sum(axis=1) / n_experts).mean())
        case "load_cv":
            return float(relative.std(axis=1).mean())
        case "host_maxvio":
            first_experts = first_experts_of_hosts(n_experts, hosts)
            mean_by_host = np.add.reduceat(relative, first_experts, axis=1) / np.diff([*first_experts, n_experts])
            return float((mean_by_host.max(axis=1) - 1).mean())
        case "dead":
            return float((loads == 0).sum())
    raise KeyError(name)


def names_by_expert(layers: int, experts: int) -> list[str]:
    """Return the names of the metrics `load.LAYER.EXPERT` and `bias.LAYER.EXPERT`."""
    return [f"{what}.{layer}.{e}" for layer, e in np.ndindex(layers, experts) for what in ("load", "bias")]


def balance_metric(name: str, loads: Floats, reported_bias: Floats, hosts: int) -> float:
    """Return a metric of the experts' loads `[layers, E]`, or the load or bias of a single expert."""
    # Names such as `load.0.3` or `bias.0.3` ask for the value of one layer and expert.
    quantity, *layer_and_expert = name.split(".")
    if layer_and_expert:
        values = loads if quantity == "load" else reported_bias
        return float(values[tuple(map(int, layer_and_expert))])
    return _load_metric(name, loads, hosts)


def first_experts_of_hosts(experts: int, hosts: int) -> list[int]:
    """Return the first expert of every host that has experts."""
    _hosts, first_experts = np.unique(hosts_of_experts(experts, hosts), return_index=True)
    return first_experts.tolist()


def sampling_floor(tokens: int, experts: int, top_k: int) -> float:
    """Return the mean MaxVio, `max load / mean load - 1`, of a batch of i.i.d. tokens at the best fixed bias.

    No rule that only uses earlier loads can have a smaller mean. The result is a normal approximation.
    """
    if experts == 1 or top_k == experts:
        return 0.0
    # Each load is binomial: a token selects a given expert with this probability.
    probability = top_k / experts
    relative_variance = (1 - probability) / (tokens * probability)
    corrected_variance = relative_variance * experts / (experts - 1)  # because the sum of the loads is fixed
    return expected_max_of_normals(experts) * math.sqrt(corrected_variance)


@cache
def expected_max_of_normals(count: int) -> float:
    """Return the expected maximum of `count` independent standard normals."""
    from scipy.integrate import quad
    from scipy.special import ndtr  # the normal cdf; importing `scipy.stats` takes longer than many runs

    def density(x: float) -> float:
        return np.exp(-(x**2) / 2) / np.sqrt(2 * np.pi)

    # The maximum has the density `count * density(x) * cdf(x)^(count - 1)`, which is negligible beyond 12.
    return float(quad(lambda x: x * count * density(x) * ndtr(x) ** (count - 1), -12, 12)[0])


class Curvature(NamedTuple):
    """Curvature of the dual function per token, at a given bias.

    Attributes:
        smallest: smallest nonzero eigenvalue `lambda_2` of Lap(h).
        largest: largest eigenvalue `lambda_E` of Lap(h).
        eigenvalues: all nonzero eigenvalues, `[E - 1]`.
        variances: variances of the selection along their eigenvectors.
        laplacian: `[E, E]`.
    """

    smallest: float
    largest: float
    eigenvalues: Floats
    variances: Floats
    laplacian: Floats


def curvature(scores: NDArray, bias: Floats, top_k: int) -> Curvature:
    """Estimate the curvature of the dual function at a bias, from `scores [tokens, experts]`.

    The curvature is the Laplacian of a graph over the experts. An edge's weight is the density of tokens for which its
    two experts tie for the last of the `top_k` places. Such tokens switch experts when the bias changes a little.
    """
    biased = scores + bias
    ranking = np.argsort(-biased, axis=1, kind="stable")
    density = _tie_density(biased, weakest_chosen=ranking[:, top_k - 1], runner_up=ranking[:, top_k])
    laplacian = np.diag(density.sum(axis=1)) - density
    eigenvalues, vectors = np.linalg.eigh(laplacian)

    is_chosen = np.zeros(biased.shape)
    np.put_along_axis(is_chosen, ranking[:, :top_k], 1.0, axis=1)
    variances = (is_chosen @ vectors).var(axis=0)  # of a token's choices along the eigenvectors
    # The first eigenvalue is 0, and is left out.
    return Curvature(
        smallest=float(eigenvalues[1]),
        largest=float(eigenvalues[-1]),
        eigenvalues=eigenvalues[1:],
        variances=variances[1:],
        laplacian=laplacian,
    )


def _tie_density(biased_scores: Floats, weakest_chosen: NDArray[np.int64], runner_up: NDArray[np.int64]) -> Floats:
    """Estimate for each pair of experts the density of tokens for which the two tie for the last place, `[E, E]`.

    Experts a and b tie if one is a token's weakest chosen expert, the other is its runner-up, and `score a - score b`
    is 0. The estimate is the share of tokens for which this difference is in a small window around 0, divided by the
    window's width.
    """
    tokens, experts = biased_scores.shape
    rows = np.arange(tokens)
    gap = biased_scores[rows, weakest_chosen] - biased_scores[rows, runner_up]
    # A bias that was fitted exactly to these tokens causes exact ties, which do not belong to the density.
    is_positive = gap > 1e-12
    if not is_positive.any():
        return np.zeros((experts, experts))

    # The window holds a share of the smallest gaps. A wider one has less variance, but a larger systematic error.
    share = min(MAX_SHARE_OF_GAPS, max(MIN_SHARE_OF_GAPS, WANTED_GAPS_PER_EXPERT * experts / tokens))
    max_gap = float(np.quantile(gap[is_positive], share))
    is_close = is_positive & (gap <= max_gap)
    # `narrow_wins[a, b]` counts the tokens that have only just chosen a instead of b.
    narrow_wins = np.zeros((experts, experts))
    np.add.at(narrow_wins, (weakest_chosen[is_close], runner_up[is_close]), 1.0)
    # The window reaches from `-max_gap`, where b wins, to `max_gap`, where a wins.
    return (narrow_wins + narrow_wins.T) / (tokens * (2 * max_gap))


def best_fixed(scores: NDArray, top_k: int) -> Floats:
    """Return the bias that balances the loads of a large sample, `scores [tokens, experts]`.

    The search starts from the bias that exactly balances a small part of the sample, which is cheap to compute. Newton
    steps on the whole sample improve it.

    A run measures its regret against the result. That regret has an error of about
    `experts / 2 * (tokens in the run) / (tokens in the sample)`, so the sample must be much larger than the run.
    """
    if top_k == scores.shape[1]:  # Every token uses all experts, whatever the bias.
        return np.zeros(top_k)
    subsample = scores[:TOKENS_FOR_FIRST_GUESS]
    bias = exact_prices(subsample, top_k)
    # The Hessian is singular, because a common shift of the biases changes nothing. So use its pseudo-inverse.
    inverse_hessian = np.linalg.pinv(curvature(subsample, bias, top_k).laplacian, rcond=1e-6)
    target_share = top_k / scores.shape[1]  # of the tokens that select each expert
    best_bias = bias
    smallest_error = math.inf
    for _ in range(NEWTON_STEPS):
        load_error = select(scores, bias, top_k).loads / len(scores) - target_share
        worst_error = float(np.abs(load_error).max())
        if worst_error < smallest_error:
            best_bias = bias
            smallest_error = worst_error
        bias = bias - inverse_hessian @ load_error
    return best_bias - best_bias.mean()


class Growth(NamedTuple):
    """Growth law of the regret: `rate * (ln N, sqrt N, N or N^power)`. `law` names the function."""

    law: str
    rate: float | None
    power: float | None = None


def predicted_regret(
    rule: str, schedule: str, rate: float, unit: str, tokens: int, top_k: int, curvature: Curvature
) -> Growth | None:
    """Return the law by which a balancing rule's regret grows over the steps for i.i.d. batches, or None if unknown.

    Only two rules have a law: `sign`, with steps of a fixed size, and `prop`, with steps in proportion to the load
    error. `prop` has none if a constant step is so large that the loads oscillate.

    Args:
        schedule, rate: the schedule and the size of the steps.
        unit: the unit of the load error.
        curvature: that of the dual function, which these rules minimise.
    """
    experts = len(curvature.eigenvalues) + 1
    share = top_k / experts  # the probability that a token selects a given expert
    if rule == "prop":
        # The law needs the step for an error that is measured as a fraction of all tokens.
        units_per_fraction = {"relative": 1 / share, "fraction": 1.0, "tokens": tokens}
        step = rate * units_per_fraction[unit]
        total_variance = top_k * (1 - share)  # of a token's selection: `share * (1 - share)` for each expert
        return _regret_of_prop(schedule, step, total_variance, curvature)
    if rule == "sign":
        return _regret_of_sign(schedule, rate, tokens, share, curvature)
    return None


def _regret_of_prop(schedule: str, step: float, total_variance: float, curvature: Curvature) -> Growth | None:
    """Return the growth of the regret over N updates by the rule `prop`, or None if the loads oscillate.

    Near the optimum, this rule is stochastic gradient descent on a quadratic. Each eigenvector of the curvature, with
    the eigenvalue h and the noise variance v, is a separate problem in one dimension. An update of size eta changes its
    error e to `(1 - eta h) e + eta noise`, and has the regret `h e^2 / 2`. The regrets of the directions add up.

    Args:
        schedule, step: update n has the size `step` (const), `step / sqrt(n)` (inv_sqrt) or `step / n` (inv_n).
        total_variance: the exact value of `sum(curvature.variances)`, whose terms are only estimates.
    """
    h = curvature.eigenvalues
    v = curvature.variances
    if schedule == "const":
        if step * curvature.largest >= 2:
            return None
        # The mean of e^2 settles at `step v / (h (2 - step h))`.
        regret_by_direction = step * v / 4 / (1 - step * h / 2)
        return Growth(law="N", rate=float(regret_by_direction.sum()))
    if schedule == "inv_sqrt":
        # A small step size eta has the regret `eta * total_variance / 4`. The N step sizes add up to `2 step sqrt(N)`.
        return Growth(law="sqrt N", rate=step * total_variance / 2)

    # With `inv_n`, the regret is logarithmic, unless the steps are too short to remove the initial error.
    power_law = _growth_from_initial_error(step, curvature)
    if power_law is not None:
        return power_law
    # The mean of e^2 approaches `v step^2 / (2 step h - 1) / n`, and the factors `1 / n` add up to `ln N`.
    factor_by_direction = h * v * step**2 / (2 * (2 * step * h - 1))
    return Growth(law="ln N", rate=float(factor_by_direction.sum()))


def _regret_of_sign(schedule: str, step: float, tokens: int, share: float, curvature: Curvature) -> Growth:
    """Return the growth of the regret over N updates, which move each bias by the sign of its load error.

    A token selects a given expert with the probability `share`, so the indicator of this has the standard `deviation`
    below. A batch measures the expected load error per token, g, with normal noise of `sigma = deviation /
    sqrt(tokens)`. For a small g, the mean sign is `sqrt(2 / pi) g / sigma`. So near the optimum, the rule acts like
    stochastic gradient descent, whose regret is `eta * variance / 4` in each direction, with

        eta      = step * sqrt(tokens) / deviation * sqrt(2 / pi)
        variance = deviation^2 * pi / 2 * (1 - sign_correlation)
    """
    n_directions = len(curvature.eigenvalues)  # one less than the experts
    deviation = math.sqrt(share * (1 - share))
    # The load errors of two experts have the correlation `-1 / n_directions`. This is the correlation of their signs.
    sign_correlation = -(2 / math.pi) * math.asin(1 / n_directions)
    regret_if_uncorrelated = step * math.sqrt(tokens) * n_directions * deviation * math.sqrt(math.pi / 2) / 4
    regret_of_full_step = regret_if_uncorrelated * (1 - sign_correlation)

    # The regret of an update is proportional to its size, which the schedule scales by a factor.
    if schedule == "const":  # The factors are 1, and add up to N.
        return Growth(law="N", rate=regret_of_full_step)
    if schedule == "inv_sqrt":  # The factors are 1 / sqrt(n), and add up to 2 sqrt(N).
        return Growth(law="sqrt N", rate=2 * regret_of_full_step)

    # With `inv_n`, they add up to ln N. But the regret grows faster if the steps cannot remove the initial error.
    eta = step * math.sqrt(2 / math.pi * tokens) / deviation
    power_law = _growth_from_initial_error(eta, curvature)
    if power_law is not None:
        return power_law
    # The error lags behind the shrinking steps. As for `prop`, this multiplies a direction's regret by
    # `decay / (decay - 1)`.
    decays = 2 * eta * curvature.eigenvalues
    return Growth(law="ln N", rate=regret_of_full_step * float(np.mean(decays / (decays - 1))))


def _growth_from_initial_error(step: float, curvature: Curvature) -> Growth | None:
    """Return the power law of the regret if the gradient steps `step / n` shrink the initial error slowly, else None.

    Along the flattest direction, the squared error after n steps is proportional to `n^-decay`, and so is the regret of
    step n. Over N steps, this adds up to the order `N^(1 - decay)`. For `decay > 1`, the sum is bounded.
    """
    # Step n multiplies the error by `1 - step * smallest / n`, so n steps multiply it by about `n^-(step * smallest)`.
    decay = 2 * step * curvature.smallest
    if decay <= 1:
        return Growth(law="N^power", rate=None, power=1 - decay)
    return None
