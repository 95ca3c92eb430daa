"""The coordinates on which the open search moves numbers."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal

from fedsim.api.search import Around
from fedsim.scenario.grid import Range

RESOLUTION = 0.05  # resolution in octaves, which is 3.5 %
MOST_OCTAVES = 40.0  # octaves from the start at which a search gives up
OCTAVES_PER_EVEN_RANGE = 8.0  # octaves that stand for a whole range of evenly spaced values


@dataclass(frozen=True)
class Scale:
    """The coordinate on which the search moves one numeric parameter. Its unit is called an octave.

    On a logarithmic scale, one octave doubles the value. `start`, `low` and `high` are positions on this coordinate.
    `value` converts a position to the parameter's value, and `position` converts it back. `neutral` is the value that
    the parameter has until the search varies it, or None if it has the value at `start`.
    """

    start: float
    low: float
    high: float
    value: Callable[[float], float]
    position: Callable[[float], float]
    is_whole: bool
    neutral: float | None = None

    def clipped(self, position: float) -> float:
        return min(max(position, self.low), self.high)


def scale_of(axis: Around | Range) -> Scale:
    """Return the scale of a number. A range starts in its middle, and `around` reaches `MOST_OCTAVES` to each side."""
    if isinstance(axis, Range):
        return _scale_of_range(axis)

    is_whole = isinstance(axis.start, int) and not axis.momentum
    # A momentum has three decimals. Above 0.999, it has one more than its start, as far as a float can hold them.
    decimals = 3
    if axis.momentum and axis.start > 0.999:
        decimals_of_start = -int(Decimal(repr(float(axis.start))).as_tuple().exponent)
        decimals = min(decimals_of_start + 1, sys.float_info.dig)

    def position_of(value: float) -> float:
        if axis.momentum:
            # These are octaves of `1 / (1 - value)`. A momentum of 1 would be infinitely far away, so it is capped.
            return -math.log2(1 - min(value, round(1 - 10**-decimals, decimals)))
        return math.log2(value) if value > 0 else -math.inf

    def value_at(position: float) -> float:
        if is_whole:
            return round(2**position)
        value = round(1 - 2**-position, decimals) if axis.momentum else float(f"{2**position:.3g}")
        return float(min(max(value, axis.low), axis.high))

    start = position_of(axis.start)
    low = max(position_of(max(axis.low, 1 if is_whole else 0)), start - MOST_OCTAVES)
    high = min(position_of(axis.high), start + MOST_OCTAVES)
    return Scale(start, low, high, value_at, position_of, is_whole, axis.neutral)


def _scale_of_range(axis: Range) -> Scale:
    is_logarithmic = axis.kind == "log_uniform"
    length = math.log2(axis.high / axis.low) if is_logarithmic else OCTAVES_PER_EVEN_RANGE

    def position_of(value: float) -> float:
        return math.log2(value / axis.low) if is_logarithmic else length * (value - axis.low) / (axis.high - axis.low)

    return Scale(
        length / 2, 0.0, length, lambda position: axis.at(position / length), position_of, axis.kind == "integers"
    )
