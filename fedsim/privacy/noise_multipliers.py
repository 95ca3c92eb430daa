"""Noise multipliers for a privacy budget (epsilon, delta) and a schedule of releases.

The constants of `paper` follow the published code of DIFF2. That code gives refreshes the share `1 / 1.25` of the
budget, and its sigma is `2 z / (workers * fewest records of a worker)` for the noise multiplier z.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import cast

from fedsim.api.privacy import Planned, Privacy
from fedsim.errors import InputError, did_you_mean
from fedsim.privacy.gaussian import mu_of
from fedsim.privacy.sampled import Events, epsilon_of_events, total_epsilon


def multipliers(privacy: Privacy, plan: Sequence[Planned]) -> dict[str, float]:
    """Return the noise multiplier (standard deviation divided by sensitivity) of each kind of release in the plan.

    Raises:
        InputError: the user has set multipliers for other kinds of releases, or accounting does not support the
            combination of options.
    """
    if privacy.multipliers is not None:
        return _checked_multipliers(privacy.multipliers, plan)
    assert privacy.epsilon is not None
    occurring = tuple(kind for kind in plan if kind.count)
    if privacy.calibration == "paper":
        return paper(privacy.epsilon, privacy.delta, occurring)
    return dict(_calibrated(privacy.epsilon, privacy.delta, privacy.relation, occurring))


def promised(z: dict[str, float], plan: Sequence[Planned]) -> Events:
    """Return the planned noisy messages as events for the accountant: (noise multiplier, sampling rate, count).

    `plan` has one entry per kind of message, and `z` the noise multiplier of each kind. Both describe the least
    protected record or client, so the events bound the privacy loss of all.
    """
    occurring = [kind for kind in plan if kind.count]
    sum_of_inverse_squares = sum(kind.count / z[kind.name] ** 2 for kind in occurring if kind.rate == 1)
    sampled_events = tuple((z[kind.name], kind.rate, kind.count) for kind in occurring if kind.rate < 1)
    if sum_of_inverse_squares == 0:
        return sampled_events
    # All messages without sampling compose to a single one, with `1 / z^2` equal to this sum.
    composed_z = sum_of_inverse_squares**-0.5 / (1 + 1e-12)  # slightly less noise, as a margin for rounding
    composed_event = (composed_z, 1.0, 1)  # no sampling, one release
    return composed_event, *sampled_events


def spent(privacy: Privacy, z: dict[str, float], plan: Sequence[Planned]) -> float:
    """Return the epsilon of a whole schedule with these multipliers, for the most exposed unit."""
    return total_epsilon(promised(z, plan), privacy.delta, privacy.relation)


def _checked_multipliers(values: dict[str, float], plan: Sequence[Planned]) -> dict[str, float]:
    """Return the noise multipliers that the user has set, after checking their sizes and names.

    `plan` lists the kinds of noisy messages ("releases") that the algorithm sends. Every name must be one of these
    kinds. Every kind needs a multiplier, unless it is never sent (`count` is 0).
    """
    names = [kind.name for kind in plan]
    for name, value in values.items():
        if not 1e-100 <= value <= 1e100:  # The accounting squares it.
            raise InputError(f"privacy.multipliers.{name}: got {value:g}. Use a number from 1e-100 to 1e100")
        if name not in names:
            hint = did_you_mean(name, names)
            raise InputError(
                f"privacy.multipliers.{name}: unknown release{hint}. This algorithm has {', '.join(names)}"
            )
    missing = [kind.name for kind in plan if kind.count and kind.name not in values]
    if missing:
        raise InputError(f"privacy.multipliers: {', '.join(missing)} missing. Every kind of release needs noise")
    return dict(values)


@lru_cache(maxsize=64)
def _calibrated(
    epsilon: float, delta: float, relation: str, plan: tuple[Planned, ...]
) -> tuple[tuple[str, float], ...]:
    """Return the noise multiplier of each kind of release, by name, so that the plan spends exactly (epsilon, delta).

    The budget is `mu^2` in Gaussian differential privacy, and each kind uses its `share` of it.

    Raises:
        InputError: the sampling rate is so small that delta alone covers the releases, without noise.
    """
    mu = mu_of(epsilon, delta)
    total_share = sum(kind.share for kind in plan)
    z = {kind.name: _first_guess(kind, kind.share / total_share, mu) for kind in plan}
    # Without sampling, the guesses are exact.
    if not any(kind.rate < 1 for kind in plan):
        return tuple(z.items())

    # The guarantee may fail with probability delta. So it needs no noise if the protected record or client (the "unit")
    # is used at all with at most that probability.
    chance_ever_sampled = 1 - math.prod((1 - kind.rate) ** kind.count for kind in plan)
    if chance_ever_sampled <= delta:
        raise InputError(
            f"privacy.delta: got {delta:g}, but a unit is sampled only with probability {chance_ever_sampled:.2g}, "
            "so no noise would be needed. Use a value far below 1 divided by the number of units"
        )

    # The accountant finds the common factor for all guesses at which the plan spends epsilon, and never more.
    def log_of_spent_over_budget(log_factor: float) -> float:
        events = tuple((math.exp(log_factor) * z[kind.name], kind.rate, kind.count) for kind in plan)
        spent_epsilon = epsilon_of_events(events, delta, relation)
        smallest_ratio = 1e-9  # avoids log(0): the spent epsilon is 0 if delta alone covers all releases
        return math.log(max(spent_epsilon / epsilon, smallest_ratio))

    factor = math.exp(_safe_root(log_of_spent_over_budget))
    return tuple((name, factor * value) for name, value in z.items())


def _first_guess(kind: Planned, share: float, mu: float) -> float:
    """Return the noise multiplier z with which one kind of noisy message uses about `share` of the budget.

    The budget is `mu^2`, where mu is the parameter of Gaussian differential privacy. The message is sent `kind.count`
    times, each time with the sampling rate `kind.rate`. The rate 1 means no subsampling.
    """
    if kind.rate == 1:
        # Each message costs `1 / z^2`, so z solves `count / z^2 = share * mu^2`.
        return math.sqrt(kind.count / share) / mu
    # In the central limit, each sampled message costs `rate^2 * unit_cost`, where `unit_cost = exp(1 / z^2) - 1`.
    unit_cost = share * mu**2 / (kind.rate**2 * kind.count)
    inverse_z_squared = math.log1p(unit_cost)
    return inverse_z_squared**-0.5


def _safe_root(decreasing: Callable[[float], float]) -> float:
    """Return the root of a decreasing function, rounded towards the side on which the function is not positive."""
    from scipy.optimize import brentq

    # Widen an interval around 0 until it contains the root.
    low, high = -0.25, 0.25
    while decreasing(low) < 0:
        low -= 0.5
    while decreasing(high) > 0:
        high += 0.5
    tolerance = 1e-5
    root = cast(float, brentq(decreasing, low, high, xtol=tolerance))
    return root + tolerance if decreasing(root) > 0 else root


def paper(epsilon: float, delta: float, plan: Sequence[Planned]) -> dict[str, float]:
    """Return the noise multiplier z of each kind of release, by the closed formula of the DIFF2 paper.

    Each round has one release. A "refresh" or a "gradient" is a whole gradient, and a "difference" is its change since
    the last round. A plan has either whole gradients alone, or refreshes and differences.
    """
    counts = {kind.name: kind.count for kind in plan}
    has_only_gradients = set(counts) in ({"gradient"}, {"refresh"})
    if not has_only_gradients and set(counts) != {"refresh", "difference"}:
        raise InputError("privacy.calibration: the paper's closed form covers refreshes and differences only")
    rounds = sum(counts.values())
    alpha = 1 + math.ceil(2 * math.log(1 / delta) / epsilon)  # the order of Renyi DP that the paper uses

    # If one kind has the whole budget and a release in every round, its z^2 is `alpha * rounds / epsilon`.
    if not counts.get("difference"):
        whole_gradient_name = next(name for name in counts if name != "difference")
        return {whole_gradient_name: math.sqrt(alpha * rounds / epsilon)}

    # Otherwise, each kind multiplies this by the inverse of its share of the budget.
    refresh_share = next(kind.share for kind in plan if kind.name == "refresh")
    inverse_refresh_share = 1 / refresh_share
    inverse_difference_share = inverse_refresh_share / (inverse_refresh_share - 1)  # 1 / (1 - refresh_share)
    # Refreshes need less noise, because only one in `rounds_per_refresh` rounds has one.
    rounds_per_refresh = rounds / counts["refresh"]
    refresh_z_squared = inverse_refresh_share * alpha * rounds / (rounds_per_refresh * epsilon)
    difference_z_squared = inverse_difference_share * alpha * rounds / epsilon
    return {"refresh": math.sqrt(refresh_z_squared), "difference": math.sqrt(difference_z_squared)}
