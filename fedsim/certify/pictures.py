"""Figures that compare methods: the proved number of rounds over the step size, and over the spectral gap."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from fedsim.certify.case import Case, RoundCase
from fedsim.certify.tuning import tuned, with_gap
from fedsim.errors import Unsupported
from fedsim.results.figures.figure import COLOURS, MARKERS, panels, save

RELATIVE_STEP_SIZES = np.geomspace(1 / 8, 4, 16)  # step sizes, relative to the best one
GAPS = (1.0, 0.5, 0.2, 0.1, 0.05, 0.02, 0.01)


def draw(cases: Sequence[Case], key: str, out: Path) -> list[Path]:
    """Plot the proved number of rounds that reduce the distance to a tenth.

    The first panel shows it over the parameter `key`, and the second one over the spectral gap, with the best parameter
    for each gap.
    """
    has_gap_panel = any(_has_mixing_matrix(case) for case in cases)
    columns = 2 if has_gap_panel else 1
    with panels(1, columns, (3.5 * columns, 3.0), sharey=True) as (figure, axes):
        step_size_panel = axes[0, 0]
        gap_panel = axes[0, -1]  # only used with two columns
        for index, case in enumerate(cases):
            best, _ = tuned(case, key)
            colour = COLOURS[index % len(COLOURS)]
            marker = MARKERS[index % len(MARKERS)]
            step_sizes = best.value(key) * RELATIVE_STEP_SIZES
            proved_rounds = [_rounds_to_a_tenth(best.with_parameter(key, step_size)) for step_size in step_sizes]
            step_size_panel.plot(step_sizes, proved_rounds, color=colour, marker=marker, markersize=4, label=case.name)
            if isinstance(best, RoundCase) and _has_mixing_matrix(best):
                rounds_by_gap = list(_tuned_rounds_by_gap(best, key))
                gap_panel.plot(GAPS, rounds_by_gap, color=colour, marker=marker, markersize=4)
        step_size_panel.set(
            xscale="log", yscale="log", xlabel=key, ylabel="rounds for a tenth of the distance (proved)"
        )
        if has_gap_panel:
            gap_panel.set(xscale="log", xlabel=f"spectral gap of W (best {key} at each)")
        figure.legend(loc="outside upper center", ncols=4, frameon=False)
        return save(figure, out)


def _has_mixing_matrix(case: Case) -> bool:
    return isinstance(case, RoundCase) and "W" in case.assumptions.spectrum


def _tuned_rounds_by_gap(case: RoundCase, key: str) -> Iterator[float]:
    """Yield, for each spectral gap of W, the proved rounds that reduce the distance to a tenth.

    The parameter `key` is tuned for each gap. Each search starts from the previous result.
    """
    value = case.value(key)
    for gap in GAPS:
        try:
            start = with_gap(case, gap).with_parameter(key, value)
        except Unsupported:  # A compressed method may reach the minimiser only with the original eigenvalues.
            yield math.nan
            continue
        best, _ = tuned(start, key)
        value = best.value(key)
        yield _rounds_to_a_tenth(best)


def _rounds_to_a_tenth(case: Case) -> float:
    """Return the proved number of rounds, or units of time, that reduce the distance to a tenth (NaN: no proof)."""
    speed = case.speed()
    if speed is None:
        return math.nan
    if isinstance(case, RoundCase):  # each round multiplies the distance by `1 - speed`
        return math.log(10) / -math.log(1 - speed)
    # In an asynchronous method, the squared distance decays as `exp(-speed t)`.
    return math.log(10) / (float(speed) / 2)
