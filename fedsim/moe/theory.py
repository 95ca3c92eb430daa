"""Theory of routing problems: metrics of loads, the sampling floor, the curvature of the dual function, and the regret.

The curvature is the Laplacian of tie densities h: `Hessian F = T Lap(h)`. h_kk' is the density at 0 of the difference
between the biased scores of the experts k and k', if these are the K-th and (K+1)-th. The eigenvalues determine how the
regret grows. These growth laws are asymptotic. They were derived for fedsim and are not quoted from a paper.
"""

from __future__ import annotations

import math
from functools import cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.moe.oracle import exact_prices
from fedsim.moe.selection import select

Floats = NDArray[np.float64]


def load_metrics(loads: Floats, hosts: int) -> dict[str, float]:
    """Return the metrics of loads `[layers, E]`, averaged over the layers.

    `maxvio` is the largest load divided by the mean load, minus 1. `host_maxvio` is the same for the loads of whole
    hosts, which determine the time of a step. `dead` is the number of experts without a token in all layers together.
    If a layer has routed no token yet, all metrics are 0.
    """
    target = loads.mean(axis=1, keepdims=True)
    if not (target > 0).all():
        return {"maxvio": 0.0, "min_load": 0.0, "overload": 0.0, "load_cv": 0.0, "host_maxvio": 0.0, "dead": 0.0}
    relative = loads / target
    # Each host has a range of consecutive experts, whose loads are added up.
    first_experts = starts(loads.shape[1], hosts)
    per_host = np.add.reduceat(relative, first_experts, axis=1)
    sizes = np.diff([*first_experts, loads.shape[1]])
    return {
        "maxvio": float((relative.max(axis=1) - 1).mean()),
        "min_load": float(relative.min(axis=1).mean()),
        "overload": float((np.maximum(relative - 1, 0).sum(axis=1) / loads.shape[1]).mean()),
        "load_cv": float(relative.std(axis=1).mean()),
        "host_maxvio": float(((per_host / sizes).max(axis=1) - 1).mean()),
        "dead": float((loads == 0).sum()),
    }


def names_by_expert(layers: int, experts: int) -> list[str]:
    """Return the names of the metrics `load.LAYER.EXPERT` and `bias.LAYER.EXPERT`."""
    return [f"{what}.{layer}.{e}" for layer, e in np.ndindex(layers, experts) for what in ("load", "bias")]


def balance_metric(name: str, loads: Floats, bias: Floats, biases: Floats) -> float:
    """Return a metric of the loads `[layers, E]` or of the biases.

    `bias [layers, E]` is the one bias that `bias.LAYER.EXPERT` reports. `biases [n, layers, E]` has those of all hosts.
    """
    # Names such as `load.0.3` ask for the value of one layer and expert.
    what, *place = name.split(".")
    if place:
        values = loads if what == "load" else bias
        return float(values[tuple(map(int, place))])
    if name == "bias_spread":  # the largest difference between hosts
        return float(np.ptp(biases, axis=0).max())
    if name == "bias_range":  # the largest difference between experts
        return float(np.ptp(biases, axis=2).max())
    return load_metrics(loads, len(biases))[name]


def starts(experts: int, hosts: int) -> list[int]:
    """Return the first expert of every host that has experts. The experts of host h start at `h E // hosts`."""
    borders = [host * experts // hosts for host in range(hosts + 1)]
    return [begin for begin, end in pairwise(borders) if end > begin]


@cache
def largest_normal(count: int) -> float:
    """Return the expected maximum of `count` independent standard normals."""
    from scipy.integrate import quad
    from scipy.special import ndtr  # importing `scipy.stats` takes longer than many runs

    def density(x: float) -> float:
        return np.exp(-(x**2) / 2) / np.sqrt(2 * np.pi)

    return float(quad(lambda x: x * count * density(x) * ndtr(x) ** (count - 1), -12, 12)[0])


def sampling_floor(tokens: int, experts: int, top_k: int) -> float:
    """Return the mean MaxVio, `max load / mean load - 1`, of a batch of i.i.d. tokens at the best fixed bias.

    No rule that only uses earlier loads can have a smaller mean. Each load is binomial, with the relative variance `(1
    - share) / (tokens * share)`. The factor `E / (E - 1)` accounts for the fixed sum of the loads. In the normal
    approximation, the largest load lies `largest_normal(E)` deviations above the mean: the expected maximum of E
    standard normals.
    """
    if experts == 1 or top_k == experts:
        return 0.0
    share = top_k / experts
    return largest_normal(experts) * math.sqrt((1 - share) / (tokens * share) * experts / (experts - 1))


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
    """Estimate the tie-density Laplacian from tokens `[T, E]` whose K-th and (K+1)-th biased scores are close.

    The estimate uses the smallest 5 % of the gaps between these scores. If this gives fewer than 20 gaps per expert, it
    uses more, up to 30 %. More gaps increase the bias of the densities, and fewer gaps increase their variance.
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
    return Curvature(float(eigenvalues[1]), float(eigenvalues[-1]), eigenvalues[1:], variances[1:], laplacian)


def _tie_density(biased: Floats, weakest_chosen: NDArray[np.int64], runner_up: NDArray[np.int64]) -> Floats:
    """Estimate how often two experts tie for a token's last place, per token and unit of the gap, `[E, E]`."""
    tokens, experts = biased.shape
    rows = np.arange(tokens)
    gap = biased[rows, weakest_chosen] - biased[rows, runner_up]
    is_positive = gap > 1e-12  # exact prices cause exact ties, which do not belong to the density
    share = min(0.3, max(0.05, 20 * experts / tokens))
    window = float(np.quantile(gap[is_positive], share)) if is_positive.any() else 1.0
    is_close = is_positive & (gap <= window)

    ties = np.zeros((experts, experts))
    np.add.at(ties, (weakest_chosen[is_close], runner_up[is_close]), 1.0)
    return (ties + ties.T) / (2 * tokens * window)


def best_fixed(scores: NDArray, top_k: int) -> Floats:
    """Return the bias that balances many tokens `[T, E]` on average.

    The exactly balancing bias of the first 32,768 tokens is cheap to compute. Eight Newton steps on all tokens improve
    it. T must be much larger than the number of tokens that a run simulates, because each simulated token adds an error
    of about `E / (2 T)` to the regret against this bias.
    """
    first = scores[:32768]
    bias = exact_prices(first, top_k)
    inverse = np.linalg.pinv(curvature(first, bias, top_k).laplacian, rcond=1e-6)
    best = bias
    least = math.inf
    for _ in range(8):
        excess = select(scores, bias, top_k).loads / len(scores) - top_k / scores.shape[1]
        if np.abs(excess).max() < least:
            best = bias
            least = float(np.abs(excess).max())
        bias = bias - inverse @ excess
    return best - best.mean()


class Growth(NamedTuple):
    """Growth law of the regret: `rate * (ln N, sqrt N, N or N^power)`. `law` names the function."""

    law: str
    rate: float | None
    power: float | None = None


def predicted_regret(
    rule: str, schedule: str, rate: float, unit: str, tokens: int, top_k: int, found: Curvature
) -> Growth | None:
    """Return how the regret grows with the number of steps for i.i.d. batches, or None if this is unknown.

    `found` is the estimated curvature of the dual function. Laws are known for the rules `sign` and `prop`, whose steps
    are proportional to the load error in the given `unit`. There is none if a constant step of `prop` makes the bias
    oscillate: if the step times the largest curvature is at least 2.
    """
    experts = len(found.eigenvalues) + 1
    share = top_k / experts
    if rule == "prop":
        # The law needs the step for an error that is measured as a fraction of all tokens.
        units_per_fraction = {"relative": 1 / share, "fraction": 1.0, "tokens": tokens}
        step = rate * units_per_fraction[unit]
        choice_variance = top_k * (1 - share)  # E choices, each with the variance share (1 - share)
        return _regret_of_prop(schedule, step, choice_variance, found)
    if rule == "sign":
        return _regret_of_sign(schedule, rate, tokens, share, found)
    return None


def _regret_of_prop(schedule: str, step: float, noise: float, curvature: Curvature) -> Growth | None:
    """Return how the regret grows over N steps that are proportional to the load error.

    The schedule is `const`, `inv_sqrt`, or else `inv_n`. The result is None if a constant step makes the bias
    oscillate. `noise` is the total variance of a token's choices. The formulas are asymptotic, and were derived for
    fedsim by adding up the regret along each eigenvector of the curvature.
    """
    eigenvalues = curvature.eigenvalues
    variances = curvature.variances
    if schedule == "const":
        if step * curvature.largest >= 2:
            return None
        by_direction = step * variances / 4 / (1 - step * eigenvalues / 2)
        return Growth("N", float(by_direction.sum()))
    if schedule == "inv_sqrt":
        return Growth("sqrt N", step * noise / 2)
    # Steps of `step / n` are too short for a logarithmic regret if the flattest direction is too flat.
    if step * curvature.smallest <= 0.5:
        return Growth("N^power", rate=None, power=1 - 2 * step * curvature.smallest)
    by_direction = eigenvalues * variances * step**2 / (2 * (2 * step * eigenvalues - 1))
    return Growth("ln N", float(by_direction.sum()))


def _regret_of_sign(schedule: str, rate: float, tokens: int, share: float, curvature: Curvature) -> Growth:
    """Return how the regret grows over N steps by the sign of the load error: a function of N, and its factor.

    The schedule is `const`, `inv_sqrt`, or else `inv_n`. `share` is K / E. `per_step` is the regret of one step of the
    size `rate`, derived for fedsim with normal load errors. Their mean absolute value, `sqrt(2 / pi)` deviations, gives
    the constants with pi. For `N^power`, only the exponent is known.
    """
    experts = len(curvature.eigenvalues) + 1
    deviation = math.sqrt(share * (1 - share))  # of one token's choice of one expert
    # The errors of two experts have the correlation -1 / (E - 1), which the arcsine converts to that of their signs.
    correlation_factor = 1 + (2 / math.pi) * math.asin(1 / (experts - 1))
    per_step = rate * math.sqrt(tokens) * (experts - 1) * deviation * math.sqrt(math.pi / 2) / 4 * correlation_factor
    if schedule == "const":
        return Growth("N", per_step)
    if schedule == "inv_sqrt":
        return Growth("sqrt N", 2 * per_step)
    # Near the optimum, the mean sign is linear in the error, so the rule acts like `prop` with this step.
    step = rate * math.sqrt(2 / math.pi * tokens) / deviation
    if step * curvature.smallest <= 0.5:
        return Growth("N^power", rate=None, power=1 - 2 * step * curvature.smallest)
    return Growth("ln N", per_step)
