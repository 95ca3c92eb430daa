"""Finds the baselines whose results are those of another one, as with FedProx and a tuned penalty of 0."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedsim.algorithms.spaces import MAIN_METHODS
from fedsim.results.comparison.choices import question_of, variants_of_user
from fedsim.results.comparison.curves import broke_off, known_values
from fedsim.results.comparison.question import RELATIVE_COST_MARGIN, RELATIVE_VALUE_MARGIN, Question

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult


def copies_among(
    results: Sequence[Result | StudyResult], question: Question, runs_by_variant: Mapping[str, Sequence[Result]]
) -> dict[str, str]:
    """Map each baseline that has the curves of another one on every seed to this original.

    The original is one of the `MAIN_METHODS`, or else the one with the fewest tuned keys, or else the first. A main
    method is never a copy, and a user's method is neither of the two.
    """
    if len(results) != 1 or "baselines" not in results[0].facts:
        return {}
    own = variants_of_user(results[0])
    baselines = {
        name: runs
        for name, runs in runs_by_variant.items()
        if all(run.variant not in own and run.status == "finished" and not broke_off(run) for run in runs)
    }
    if not baselines:
        return {}
    # An accuracy takes few values, so the loss must agree, too.
    margins = dict.fromkeys((question.metric, "loss"), RELATIVE_VALUE_MARGIN)
    # Final values do not depend on the cost, so a small overhead, such as that of FedNova, makes no rival.
    cost = question.cost or question_of(results[0]).cost
    margins.setdefault(cost, RELATIVE_COST_MARGIN if question.is_final else RELATIVE_VALUE_MARGIN)
    kinds = {name: runs[0].settings.get("algorithm", {}).get("kind") for name, runs in baselines.items()}
    originals = [name for name in baselines if kinds[name] in MAIN_METHODS]
    others = [name for name in baselines if name not in originals]
    copies = {}
    for name in sorted(others, key=lambda name: len(baselines[name][0].facts.get("cell", ()))):
        original = next((other for other in originals if _agree(baselines[other], baselines[name], margins)), None)
        if original is None:
            originals.append(name)
        else:
            copies[name] = original
    return copies


def _agree(runs: Sequence[Result], others: Sequence[Result], margins: Mapping[str, float]) -> bool:
    """Return whether each column agrees within its margin, relative to both its value and its change in the run."""
    metric, *_ = margins
    if [run.seed for run in runs] != [run.seed for run in others]:
        return False
    for run, other in zip(runs, others, strict=True):
        # Different methods may end at the same optimum, so the start and the end alone prove nothing.
        if len(np.unique(known_values(run, metric))) < 3:
            return False
        for column, margin in margins.items():
            curve, other_curve = known_values(run, column), known_values(other, column)
            if len(curve) != len(other_curve) or not np.isfinite(curve).all():
                return False
            if len(curve):
                tolerance = margin * np.minimum(np.abs(curve), np.ptp(curve))
                if (np.abs(curve - other_curve) > tolerance).any():
                    return False
    return True
