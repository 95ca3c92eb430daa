"""What the owner learns about the cells that do not fit `data.ranges`. No epsilon covers this, so no file gets it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.errors import InputError, few
from fedsim.problems.held_out import records_of

if TYPE_CHECKING:
    from fedsim.data.records import Data
    from fedsim.runtime.prepared import Prepared

MANY_GAPS = 0.1  # the share of a column from which their own weight may be worth its noise
# A clipped value may be a code if so many cells have it, and if they are this share of the column's clipped ones.
FEWEST_CODES, SHARE_OF_CODE = 5, 0.25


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
    """Return the numbers of the unusable and the clipped cells, and their effects, for the terminal."""
    records = records_of(p.problem)
    if records is None:
        return []
    data = records.data
    ranged = data.preparation.ranges
    empty = [name for name, (count, total) in data.unusable.items() if count == total and name in ranged]
    names_by_effect = {
        _effect_on_numbers(p, data): [name for name in ranged if name not in empty],
        "get the middle of their range, since no training record has a value": empty,
        "have none of the categories": dict(data.one_hot),
        "leave their records without a label. These add no gradient, and are not scored": [data.label],
    }
    # The sets that were split off have the name of the data, and count with the training records.
    places = [("", data), *((f" of {one.name}", one) for one in data.common_sets.values() if one.name != data.name)]
    lines = []
    for effect, names in names_by_effect.items():
        counts = [(name, place, *one.unusable[name]) for place, one in places for name in names if name in one.unusable]
        if counts:
            numbers = few(f"{count:,} of {total:,} in {name!r}{place}" for name, place, count, total in counts)
            lines.append(f"cells that are empty or do not fit data.ranges ({numbers}) {effect}")
    return [*lines, *_lines_on_clipping(data)]


def _effect_on_numbers(p: Prepared, data: Data) -> str:
    fitted = data.preparation
    standardises = bool(getattr(p.algorithm, "standardise", None))
    has_noisy_means = standardises and fitted.gap_features
    has_weights = fitted.marked or (fitted.gap_features and getattr(p.algorithm, "standardise", None) is None)
    if has_noisy_means:
        effect = "count as the noisy mean of their column"
    else:
        effect = "get the middle of their range" if fitted.fills_middle else "get the training mean of their column"
    if has_weights:
        return f"{effect}, and have their own weights"

    if fitted.fills_middle and not has_noisy_means:
        if p.setting.privacy is None:
            remedy = "Set data.gap_fill: auto, which gives them the training mean"
        elif standardises:
            remedy = "Set data.gap_features: true, which gives them the noisy mean"
        else:
            remedy = "For a linear model or a perceptron, leave out the step size, which gives them the noisy mean"
        effect += f", which can ruin the model. {remedy}"
    if any(count >= MANY_GAPS * total for name, (count, total) in data.unusable.items() if name in fitted.ranges):
        effect += ". If a gap may tell something about the label, set data.missing: mark"
    return effect


def _lines_on_clipping(data: Data) -> list[str]:
    if not data.clipped:
        return []
    clipped = sorted(data.clipped.items(), key=lambda column: -column[1].n_cells)
    numbers = few(f"{cells.n_cells:,} of {cells.total:,} in {name!r}" for name, cells in clipped)
    line = f"cells outside of data.ranges ({numbers}) are clipped"
    codes = [
        f"{cells.n_with_value:,} of {name!r} are {cells.value:.15g}"
        for name, cells in clipped
        if cells.n_with_value >= max(FEWEST_CODES, SHARE_OF_CODE * cells.n_cells)
    ]
    if codes:
        line += f", and {few(codes)}. If such a value means a gap, list it in data.missing_values"
    return [line]
