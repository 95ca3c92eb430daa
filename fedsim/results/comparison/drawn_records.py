"""Finds the variants to which a horizon in epochs has given fewer records than to a rival."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedsim.results.comparison.question import Question, Reading

LEAST_SHARE = 0.9  # of a rival's records, with which a comparison is still fair


def has_drawn_fewer(question: Question, readings: Sequence[Reading], of_rival: Sequence[Reading]) -> bool:
    """Return whether a variant's answers rest on over a tenth fewer records than its rival's, in a study in epochs."""
    if question.is_final:  # A run that a goal or a budget has ended did not need its horizon.
        readings = [reading for reading in readings if reading.run.ending.cause == "horizon"]
    elif question.cost != "epochs" or question.compares_costs:
        return False
    lengths = (length for reading in (*readings, *of_rival) for length in reading.run.facts.get("lengths", ()))
    if not any(keys == ["schedule", "horizon"] for keys, _, _ in lengths):
        return False
    return round(drawn_epochs(readings) / drawn_epochs(of_rival), 9) < LEAST_SHARE


def drawn_epochs(readings: Sequence[Reading]) -> float:
    """Return the median of the counted epochs up to the answers of some runs, or NaN if none has drawn any."""
    counts = [
        float(run.column("samples")[row]) / run.facts["samples_per_epoch"]
        for run, row, _, _ in readings
        if row is not None and "samples_per_epoch" in run.facts
    ]
    return median(counts) if counts and median(counts) else math.nan
