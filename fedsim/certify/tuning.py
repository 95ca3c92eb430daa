"""Search for the parameter value with the fastest proved rate."""

from __future__ import annotations

from fractions import Fraction

from fedsim.certify.case import Case, RoundCase
from fedsim.errors import InputError

FIRST_FACTOR, LAST_FACTOR = 4.0, 1.02  # first and last factor by which the search changes a value
MAX_HALVINGS = 12  # number of times that a value without a certificate is halved
MIN_SPEEDUP = Fraction(1001, 1000)  # factor by which a new value must improve the speed


def halved_until_proved(case: Case, key: str) -> tuple[Case, Fraction | None]:
    """Halve the parameter `key` until the case has a certificate, and return this case and its speed.

    The speed is None if no value has a certificate.
    """
    value = case.value(key)
    candidate = case
    for _ in range(MAX_HALVINGS):
        speed = candidate.speed()
        if speed is not None:
            return candidate, speed
        value /= 2
        candidate = case.with_parameter(key, value)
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
    best, speed = halved_until_proved(case, key)
    value = best.value(key)
    factor = FIRST_FACTOR
    while speed is not None and factor > LAST_FACTOR:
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
    """Return `(value, case, speed)` for the first value of `key` with a proof of a clearly higher speed, or None."""
    for value in values:
        try:
            other = case.with_parameter(key, value)
        except InputError:  # the value is outside its range
            continue
        other_speed = other.speed(above=speed * MIN_SPEEDUP)
        if other_speed is not None:
            return value, other, other_speed
    return None


def with_gap(case: RoundCase, gap: float) -> RoundCase:
    """Return the case for mixing matrices whose largest eigenvalue, apart from 1, is `1 - gap`.

    A symmetric interval of eigenvalues stays symmetric. Any other keeps its lower end, but at most the new upper end.
    """
    low, high = case.assumptions.spectrum["W"]
    new_high = 1 - Fraction(gap).limit_denominator(10**6)
    new_low = -new_high if low == -high else min(low, new_high)
    return case.with_eigenvalues(new_low, new_high)
