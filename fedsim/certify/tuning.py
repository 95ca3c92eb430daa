"""Search for the parameter value with the fastest proved rate."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction

from fedsim.certify.case import Case, RoundCase
from fedsim.errors import InputError

WIDEST, FINEST = 4.0, 1.02  # first and last factor by which the search changes a value
HALVINGS = 12  # number of times that a value without a certificate is halved
BETTER = Fraction(1001, 1000)  # factor by which a new value must improve the speed


def shortened(case: Case, key: str) -> tuple[Case, Fraction | None]:
    """Halve the parameter `key` until the case has a certificate, and return this case and its speed.

    The speed is None if no value has a certificate.
    """
    value = case.value(key)
    best = case
    for _ in range(HALVINGS):
        speed = best.speed()
        if speed is not None:
            return best, speed
        value /= 2
        best = case.with_parameter(key, value)
    return case, None


def tuned(case: Case, key: str) -> tuple[Case, Fraction | None]:
    """Search for the value of the parameter `key` with the fastest proved convergence. Return `(case, speed)`.

    A higher speed means faster convergence: for a method in rounds, the distance shrinks by the factor `1 - speed`. The
    speed is None if no value has a proof.

    The search is local. It starts from the current value, halved until there is a proof, and tries larger and smaller
    values with decreasing factors.

    Raises:
        InputError: the method has no such numeric parameter.
    """
    best, speed = shortened(case, key)
    value = best.value(key)
    factor = WIDEST
    while speed is not None and factor > FINEST:
        # This is cheap: one small semidefinite program usually shows whether a value beats the best speed so far.
        improvement = _first_faster(case, key, (value * factor, value / factor), speed)
        if improvement is None:
            factor **= 0.5
        else:
            value, best, speed = improvement
    return best, speed


def _first_faster(
    case: Case, key: str, values: tuple[float, ...], speed: Fraction
) -> tuple[float, Case, Fraction] | None:
    """Return the first of these values of `key` that converges clearly faster, with its case and its speed.

    The proved speed must be at least `speed` times `BETTER`, a factor just above 1. `Case.speed` returns None if it has
    no proof of that. Return None if no value is faster.
    """
    for value in values:
        try:
            other = case.with_parameter(key, value)
        except InputError:  # the value is outside its range
            continue
        other_speed = other.speed(above=speed * BETTER)
        if other_speed is not None:
            return value, other, other_speed
    return None


def with_gap(case: RoundCase, gap: float) -> RoundCase:
    """Return the case for networks with another spectral gap.

    A symmetric interval of eigenvalues stays symmetric. Other intervals keep their lower end.
    """
    low, high = case.assumptions.spectrum["W"]
    new_high = 1 - Fraction(gap).limit_denominator(10**6)
    new_low = -new_high if low == -high else min(low, new_high)
    spectrum = {**case.assumptions.spectrum, "W": (new_low, new_high)}
    return replace(case, assumptions=replace(case.assumptions, spectrum=spectrum))
