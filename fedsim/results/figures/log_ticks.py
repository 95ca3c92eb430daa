"""Ticks and labels of logarithmic axes.

Labels are plain text, because matplotlib needs more time for formulas than for the rest.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from matplotlib.ticker import EngFormatter, FixedLocator, Formatter, LogLocator, MaxNLocator, NullFormatter

TO_SUPERSCRIPT = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


class FewDecades(LogLocator):
    """Places up to six ticks, also on less than two decades, where powers of ten alone would be too few."""

    def __init__(self) -> None:
        super().__init__(numticks=6)

    def tick_values(self, vmin: float, vmax: float) -> Any:
        """Return the ticks of a logarithmic axis, which depend on the ratio of its upper to its lower end.

        - Ratio below 5: evenly spaced ticks.
        - Ratio below 30: ticks at 1, 2, 5, 10, 20, 50, ...
        - Ratio below 100: ticks at 1, 3, 10, 30, ...
        - Otherwise: the usual powers of ten.
        """
        low, high = sorted((vmin, vmax))
        spans_under_two_decades = 0 < low < high < 100 * low
        if not spans_under_two_decades:
            return super().tick_values(vmin, vmax)
        if high < 5 * low:
            ticks = np.asarray(MaxNLocator(5, steps=[1, 2, 2.5, 5, 10]).tick_values(low, high))
            return ticks[ticks > 0]
        factors = [1, 2, 5] if high < 30 * low else [1, 3]
        powers_of_ten = 10.0 ** np.arange(math.floor(math.log10(low)), math.floor(math.log10(high)) + 1)
        return np.outer(powers_of_ten, factors).ravel()


class Numbers(Formatter):
    """Writes numbers such as `2.5` on less than two decades, and otherwise powers of ten."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        """Return the label of the tick at `x`, such as `2.5`, `10³` or `2×10³`."""
        if self.axis:
            low, high = sorted(self.axis.get_view_interval())
        else:
            low, high = x, x
        spans_under_two_decades = high < 100 * low
        has_short_decimals = low >= 0.01 and high < 1e5
        if spans_under_two_decades and has_short_decimals:
            return f"{x:g}"
        return _with_power_of_ten(x)


def _with_power_of_ten(x: float) -> str:
    """Write a positive number in scientific notation, such as `2×10³`. The factor 1 is left out, as in `10³`."""
    # The small addend keeps a power of ten from being rounded down to the decade below.
    exponent = math.floor(math.log10(x) + 1e-9)
    factor = f"{x / 10.0**exponent:g}"
    power = f"10{str(exponent).translate(TO_SUPERSCRIPT)}"
    return power if factor == "1" else f"{factor}×{power}"


def set_log_ticks(figure: Any) -> None:
    """Choose the ticks and labels of all logarithmic axes of a figure."""
    every_axis = [axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)]
    for axis in every_axis:
        if axis.get_scale() != "log" or isinstance(axis.get_major_locator(), FixedLocator):
            continue
        # An axis of large costs keeps its labels, such as 1k or 1M.
        if not isinstance(axis.get_major_formatter(), EngFormatter):
            axis.set_major_formatter(Numbers())
        axis.set_major_locator(FewDecades())
        axis.set_minor_formatter(NullFormatter())
