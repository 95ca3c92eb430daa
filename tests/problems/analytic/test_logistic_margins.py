"""The logistic gradient at small and very large margins."""

from decimal import Decimal

import pytest

from fedsim.problems.analytic.logistic import _slope


@pytest.mark.parametrize("margin", [-1e300, -800.0, -37.5, -1e-9, 0.3, 19.7, 41.0, 300.1, 700.0])
@pytest.mark.parametrize("label", [-1.0, 1.0])
def test_the_slope_of_a_record_has_a_relative_error_at_rounding_level(margin, label):
    """The slope equals `-label weight / (1 + e^margin)` in decimal arithmetic, also where it is tiny."""
    exact = -Decimal(label) * Decimal.from_float(0.37) / (1 + Decimal(max(margin, -1e5)).exp())
    assert _slope(label * margin, label, 0.37) == pytest.approx(float(exact), rel=5e-16, abs=0)


def test_the_slope_is_zero_beyond_the_range_of_numbers():
    """A margin whose exponential overflows gives the slope 0, and not nan."""
    assert _slope(1e300, 1.0, 0.37) == 0
