"""What the owner learns about the unusable cells of a private run. No epsilon covers this, so no file gets it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.errors import InputError, few
from fedsim.problems.held_out import records_of

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared


def refuse_useless_columns(p: Prepared) -> None:
    """Raise an InputError if a new run has a secret column without a usable cell, which is a typing mistake."""
    records = records_of(p.problem)
    if records is None or p.scenario.has_started or not p.scenario.has_secret_records:
        return
    if names := [name for name, (count, total) in records.data.unusable.items() if count == total]:
        raise InputError(
            f"data.ranges: no cell of {few(map(repr, names))} fits its entry. Check the spelling of the categories,"
            " list those of a text column, or leave the column out with data.drop"
        )


def lines_on_gaps(p: Prepared) -> list[str]:
    """Return the numbers of a private run's unusable cells, and their effects, for the terminal."""
    records = records_of(p.problem)
    if records is None or p.setting.privacy is None:
        return []
    data = records.data
    standardises = getattr(p.algorithm, "standardise", None) is not None
    if standardises and data.preparation.gap_features:
        of_numbers = "count as the noisy mean of their column"
    else:
        remedy = (
            "Set data.gap_features: true"
            if standardises
            else "For a linear model or a perceptron, leave out the step size"
        )
        of_numbers = (
            f"get the middle of their range, which can ruin the model. {remedy}, which gives them the noisy mean"
        )
    names_by_effect = {
        of_numbers: data.preparation.ranges,
        "have none of the categories": dict(data.one_hot),
        "leave their records without a label. These add no gradient, and are not scored": [data.label],
    }
    lines = []
    for effect, names in names_by_effect.items():
        if counts := {name: data.unusable[name] for name in names if name in data.unusable}:
            numbers = few(f"{count:,} of {total:,} in {name!r}" for name, (count, total) in counts.items())
            lines.append(f"cells that are empty or do not fit data.ranges ({numbers}) {effect}")
    return lines
