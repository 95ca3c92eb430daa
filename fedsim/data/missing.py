"""Treatment of missing cells: remove their records, or fill them with values computed from the training records."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedsim.data.records import Data, Gap
from fedsim.errors import InputError, few

Missing = Literal["refuse", "drop", "mean"]


def missing_cells(values: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which cells of a column are missing or infinite."""
    if values.dtype.kind == "f":
        return ~np.isfinite(values)
    if values.dtype.kind == "O":
        return np.fromiter((value is None for value in values.tolist()), bool, len(values))
    return np.zeros(len(values), bool)


def refuse_missing(columns: Mapping[str, NDArray[Any]], name: str, label: str, remedy: bool = False) -> None:
    """Raise an error if a table has missing cells. One message lists all columns.

    Args:
        columns: the columns by name.
        name: name of the data set in messages.
        label: name of the column to predict. The message does not recommend dropping it.
        remedy: whether the source has the key `missing`, so that the message can recommend it.

    Raises:
        InputError: cells are missing. The message lists the number of missing values in each column and the remedies.
    """
    gaps = {key: is_missing for key, values in columns.items() if (is_missing := missing_cells(values)).any()}
    if not gaps:
        return
    findings = [
        f"column {key!r} has {int(is_missing.sum())} missing or infinite value(s), the first in record"
        f" {int(np.argmax(is_missing))}"
        for key, is_missing in gaps.items()
    ]
    features = [key for key in gaps if key != label]
    if features:
        plural = "s" if len(features) > 1 else ""
        or_drop = f", or drop the column{plural} (drop: [{', '.join(features)}])"
    else:
        or_drop = ""
    has_infinite = any(columns[key].dtype.kind == "f" and np.isinf(columns[key]).any() for key in gaps)
    if remedy and not has_infinite:
        advice = "set missing: drop (leave out these records) or missing: mean (fill them)"
    else:
        advice = "fill them, remove those records"
    raise InputError(f"data {name!r}: {few(findings)}; {advice}{or_drop}")


def complete_records(
    columns: Mapping[str, NDArray[Any]], label: str, how: Missing, name: str
) -> tuple[NDArray[np.int64], list[str]]:
    """Return the numbers of the records to keep, and notes on the removed ones.

    Records without a label are always removed. If `how` is "drop", records with any missing cell are removed.

    Raises:
        InputError: a value is infinite, or no record remains.
    """
    infinite = [key for key, a in columns.items() if a.dtype.kind == "f" and np.isinf(a).any()]
    if infinite:
        raise InputError(f"data {name!r}: column {infinite[0]!r} has infinite values. Correct them, or drop the column"
                         f" (drop: [{infinite[0]}]).")  # fmt: skip
    is_removed = missing_cells(columns[label])
    notes = list[str]()
    if is_removed.any():
        notes.append(f"data: {int(is_removed.sum())} of {len(is_removed)} records have no {label!r} and are left out")
    if how == "drop":
        gaps = {key: missing_cells(values) for key, values in columns.items()}
        has_gap = np.logical_or.reduce(list(gaps.values()))
        # This note replaces the one above, because its count includes the records without a label.
        if has_gap.any():
            notes = [f"data: {int(has_gap.sum())} of {len(has_gap)} records have missing cells and are left out"]
        is_removed = has_gap
        if is_removed.all() and len(is_removed):
            worst = max(gaps, key=lambda key: int(gaps[key].sum()))
            raise InputError(f"data {name!r}: every record has a missing cell; the column with most of them is"
                             f" {worst!r}. Drop it (drop: [{worst}]), or set missing: mean.")  # fmt: skip
    return np.flatnonzero(~is_removed), notes


def filled(data: Data, training: NDArray[np.int64] | None = None) -> Data:
    """Return `data` with all missing cells filled, also in the test set.

    Numbers are filled with the mean of their column, and text with its most frequent value. If several values are
    equally frequent, the first one in sorted order is used.

    Args:
        data: records with missing cells in `gaps`.
        training: numbers of the records from which means and frequencies are computed (default: all records).

    Raises:
        InputError: no training record has a value in one of the columns.
    """
    if not data.gaps:
        return data
    features = data.features.copy()
    test = data.held_out
    test_features = None if test is None else test.features.copy()
    is_training = np.zeros(len(data), bool)
    is_training[slice(None) if training is None else training] = True
    for place, gap in enumerate(data.gaps):
        has_value = is_training.copy()
        has_value[gap.records] = False
        if not has_value.any():
            raise InputError(f"data {data.name!r}: column {gap.name!r} has no value in any training record. Drop it"
                             f" (drop: [{gap.name}]).")  # fmt: skip
        values = data.features[has_value][:, gap.features]
        if gap.text:
            most_frequent = values.sum(axis=0).argmax()
            value = np.eye(len(gap.features))[most_frequent]
        else:
            value = values.mean(axis=0)
        features[np.ix_(gap.records, gap.features)] = value
        if test is not None and test_features is not None:
            test_features[np.ix_(test.gaps[place].records, gap.features)] = value
    if test is not None and test_features is not None:
        test = replace(test, features=test_features)
    return replace(data, features=features, held_out=test)


def places_of(records: NDArray[np.int64], count: int) -> NDArray[np.int64]:
    """Return the index in `records` of each of `count` records, or -1 if it is not among them."""
    places = np.full(count, -1)
    places[records] = np.arange(len(records))
    return places


def gaps_of_records(gaps: tuple[Gap, ...], records: NDArray[np.int64], count: int) -> tuple[Gap, ...]:
    """Return the missing cells of a selection of `count` records, with the new record numbers."""
    if not gaps:
        return gaps
    places = places_of(records, count)
    renumbered = []
    for gap in gaps:
        new_numbers = places[gap.records]  # -1 for records outside the selection
        renumbered.append(replace(gap, records=np.sort(new_numbers[new_numbers >= 0])))
    return tuple(renumbered)


def gaps_of_features(gaps: tuple[Gap, ...], kept: NDArray[np.bool_]) -> tuple[Gap, ...]:
    """Return the missing cells after some features were removed."""
    places = np.cumsum(kept) - 1
    moved = [replace(gap, features=places[gap.features[kept[gap.features]]]) for gap in gaps]
    return tuple(gap for gap in moved if len(gap.features))
