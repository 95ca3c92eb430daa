"""Accounting of releases with Poisson sampling, by privacy loss distributions (PLD).

Only this module imports the optional package dp-accounting. Its replace-one relation has two meanings: in its RDP
accountant, z is the standard deviation divided by the sensitivity, and in its PLD accountant divided by the clipping
norm. In fedsim, z always refers to the sensitivity, which is two clipping norms if a unit is replaced.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Any

from fedsim.errors import InputError, advice_to_install
from fedsim.privacy.gaussian import epsilon_of

Events = tuple[tuple[float, float, int], ...]
"""Noise multiplier z, sampling rate and count, with one entry for each kind of release."""
GRID = 1e-3  # the largest spacing of the privacy losses
FINEST_GRID = 1e-6  # The accountant divides differences by the spacing, and would lose too many digits below this.
MOST_POINTS = 50_000  # of a refined grid for one release, which then takes about a second
MIN_MULTIPLIER = 0.01  # The grid has about 1 / (GRID z^2) points, which a smaller z would not fit into memory.


# The runs of a study repeat the same calls in order. A cache that is shorter than a run would lose each value before
# its next use. A run has up to 1,001 exact observations, with a call for each kind of worker.
@lru_cache(maxsize=1 << 15)
def epsilon_of_events(events: Events, delta: float, relation: str, refines: bool = True) -> float:
    """Return an upper bound for the epsilon of a sequence of Gaussian releases at `delta`.

    If there is almost no noise, the bound ignores the sampling. Without `refines`, the spacing is always `GRID`.

    Raises:
        InputError: dp-accounting is not installed.
    """
    if any(z < MIN_MULTIPLIER for z, _, count in events if count):
        return _epsilon_without_sampling(events, delta)  # Sampling can only lower it.
    try:
        from dp_accounting.pld.privacy_loss_distribution import identity
    except ModuleNotFoundError:
        raise InputError(f"Poisson sampling needs the package dp-accounting. {advice_to_install('dp')}") from None
    occurring = tuple((z, rate, count) for z, rate, count in events if rate and count)
    grid = _grid(occurring) if refines else GRID
    losses = identity(value_discretization_interval=grid)
    for z, rate, count in occurring:
        if rate < 1:
            losses = losses.compose(_one_release(z, rate, relation, grid).self_compose(count))
        else:
            losses = losses.compose(_one_release(z / math.sqrt(count), 1.0, relation, grid))
    return float(losses.get_epsilon_for_delta(delta))


def _grid(events: Events) -> float:
    """Return a spacing of the privacy losses with which epsilon is about 0.5 % too large at most, if it is affordable.

    Every spacing gives an upper bound. Rounding adds about `grid^2 / 6` to the variance of each release's loss, so the
    spacing must be well below its standard deviation. A halved grid contains the last one, and is thus never worse.
    """
    # Repeating a release must not refine the grid, or epsilon could fall during a run.
    wanted = GRID
    width = 0.0
    for z, rate, count in events:
        if rate < 1:
            wanted = min(wanted, rate * math.sqrt(math.expm1(min(z**-2, 100))) / 4)
        else:  # These releases are joined, and rounded only once.
            z /= math.sqrt(count)
        # The accountant covers about ten standard deviations of the noise.
        width = max(width, math.log1p(rate * math.expm1(min(10 / z + z**-2 / 2, 100))))
    grid = GRID
    while grid > wanted and grid / 2 >= max(FINEST_GRID, width / MOST_POINTS):
        grid /= 2
    return grid


@lru_cache(maxsize=4)
def _one_release(z: float, rate: float, relation: str, grid: float) -> Any:
    """Return a pessimistic distribution of a release's privacy loss. It takes longer than its compositions."""
    from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism
    from dp_accounting.privacy_accountant import NeighboringRelation

    # fedsim's noise multiplier z is the standard deviation divided by the sensitivity. The accountant divides by the
    # clipping radius instead. If a unit is replaced, the sensitivity is two radii, so z must be doubled.
    neighbouring_relation, radii_per_sensitivity = {
        "add_remove": (NeighboringRelation.ADD_OR_REMOVE_ONE, 1),
        "zero_out": (NeighboringRelation.REPLACE_SPECIAL, 1),
        "replace_one": (NeighboringRelation.REPLACE_ONE, 2),
    }[relation]
    return from_gaussian_mechanism(
        radii_per_sensitivity * z,
        pessimistic_estimate=True,
        value_discretization_interval=grid,
        sampling_prob=rate,
        neighboring_relation=neighbouring_relation,
    )


def total_epsilon(events: Events, delta: float, relation: str, refines: bool = True) -> float:
    """Return the epsilon of a sequence of releases at `delta`. It is exact if no release uses sampling."""
    if all(rate == 1 for _, rate, _ in events):
        return _epsilon_without_sampling(events, delta)
    return epsilon_of_events(events, delta, relation, refines)


def _epsilon_without_sampling(events: Events, delta: float) -> float:
    return epsilon_of(math.sqrt(sum(count / z**2 for z, _, count in events)), delta)
