"""Finds the baselines whose results are those of another one, as with FedProx and a tuned penalty of 0."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedsim.results.comparison.choices import variants_of_user
from fedsim.results.comparison.curves import broke_off, known_values
from fedsim.results.comparison.question import RELATIVE_VALUE_MARGIN, Question

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult


def copies_among(
    results: Sequence[Result | StudyResult], question: Question, runs_by_variant: Mapping[str, Sequence[Result]]
) -> dict[str, str]:
    """Map each baseline that has the curves of another one on every seed to this original.

    The original is the one with the fewest tuned keys, or else the first. A user's method is neither of the two.
    """
    if len(results) != 1 or "baselines" not in results[0].facts:
        return {}
    own = variants_of_user(results[0])
    baselines = {
        name: runs
        for name, runs in runs_by_variant.items()
        if all(run.variant not in own and run.status == "finished" and not broke_off(run) for run in runs)
    }
    # An accuracy takes few values, so the loss must agree, too.
    columns = [column for column in (question.metric, question.cost, "loss") if column]
    originals: list[str] = []
    copies = {}
    for name in sorted(baselines, key=lambda name: len(baselines[name][0].facts.get("cell", ()))):
        original = next((other for other in originals if _agree(baselines[other], baselines[name], columns)), None)
        if original is None:
            originals.append(name)
        else:
            copies[name] = original
    return copies


def _agree(runs: Sequence[Result], others: Sequence[Result], columns: Sequence[str]) -> bool:
    """Return whether all differences are invisible in three digits, both of a value and of its change in the run."""
    if [run.seed for run in runs] != [run.seed for run in others]:
        return False
    for run, other in zip(runs, others, strict=True):
        # Different methods may end at the same optimum, so the start and the end alone prove nothing.
        if len(np.unique(known_values(run, columns[0]))) < 3:
            return False
        for column in columns:
            curve, other_curve = known_values(run, column), known_values(other, column)
            if len(curve) != len(other_curve) or not np.isfinite(curve).all():
                return False
            if len(curve):
                tolerance = RELATIVE_VALUE_MARGIN * np.minimum(np.abs(curve), np.ptp(curve))
                if (np.abs(curve - other_curve) > tolerance).any():
                    return False
    return True
