"""Accounting of releases with Poisson sampling, by privacy loss distributions (PLD).

Only this module imports the optional package dp-accounting. Its replace-one relation has two meanings: in its RDP
accountant, z is the standard deviation divided by the sensitivity, and in its PLD accountant divided by the clipping
norm. In fedsim, z always refers to the sensitivity, which is two clipping norms if a unit is replaced.
"""

from __future__ import annotations

import math
from functools import lru_cache

from fedsim.errors import InputError
from fedsim.privacy.gaussian import epsilon_of

Events = tuple[tuple[float, float, int], ...]
"""Noise multiplier z, sampling rate and count, with one entry for each kind of release."""
GRID = 1e-3  # privacy losses are rounded up to multiples of this number
MIN_MULTIPLIER = 0.01  # The grid has about 1 / (GRID z^2) points, which a smaller z would not fit into memory.


@lru_cache(maxsize=512)
def epsilon_of_events(events: Events, delta: float, relation: str) -> float:
    """Return an upper bound for the epsilon of a sequence of Gaussian releases at `delta`, with the accuracy `GRID`.

    If there is almost no noise, the bound ignores the sampling.

    Raises:
        InputError: dp-accounting is not installed.
    """
    if any(z < MIN_MULTIPLIER for z, _, count in events if count):
        return _epsilon_without_sampling(events, delta)  # Sampling can only lower it.
    try:
        from dp_accounting import dp_event
        from dp_accounting.pld import PLDAccountant
        from dp_accounting.privacy_accountant import NeighboringRelation
    except ModuleNotFoundError:
        raise InputError("Poisson sampling needs the package dp-accounting. Run `pip install dp-accounting`") from None
    # fedsim's noise multiplier z is the standard deviation divided by the sensitivity. The accountant divides by the
    # clipping radius instead. If a unit is replaced, the sensitivity is two radii, so z must be doubled.
    neighbouring_relation, radii_per_sensitivity = {
        "add_remove": (NeighboringRelation.ADD_OR_REMOVE_ONE, 1),
        "zero_out": (NeighboringRelation.REPLACE_SPECIAL, 1),
        "replace_one": (NeighboringRelation.REPLACE_ONE, 2),
    }[relation]
    accountant = PLDAccountant(neighbouring_relation, value_discretization_interval=GRID)
    for z, rate, count in events:
        event: dp_event.DpEvent = dp_event.GaussianDpEvent(radii_per_sensitivity * z)
        if rate < 1:
            event = dp_event.PoissonSampledDpEvent(rate, event)
        if count:
            accountant.compose(event, count)
    return float(accountant.get_epsilon(delta))


def total_epsilon(events: Events, delta: float, relation: str) -> float:
    """Return the epsilon of a sequence of releases at `delta`. It is exact if no release uses sampling."""
    if all(rate == 1 for _, rate, _ in events):
        return _epsilon_without_sampling(events, delta)
    return epsilon_of_events(events, delta, relation)


def _epsilon_without_sampling(events: Events, delta: float) -> float:
    return epsilon_of(math.sqrt(sum(count / z**2 for z, _, count in events)), delta)
