"""Test and validation records from other files, with the features and classes of the training records.

The training records are only read. The caller adds the name of the file to errors and notes, and fills missing cells.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.encoding import GAP, UNKNOWN, are_numbered, class_name, notes_on_filling, one_hot_matrix
from fedsim.data.in_memory import as_data
from fedsim.data.missing import Missing, complete_records, missing_cells, refuse_missing
from fedsim.data.notes import Note
from fedsim.data.ranges import EMPTY
from fedsim.data.readers.categories import declared_categories, levels_of, places_among
from fedsim.data.readers.columns import Matrix
from fedsim.data.records import Data, Gap
from fedsim.data.table import usable_extremes
from fedsim.errors import InputError, did_you_mean, few


def table(columns: Mapping[str, NDArray[Any]], train: Data, name: str, drop: Collection[str], missing: Missing) -> Data:
    """Return the records of a table, whose columns are matched by name. `train` must still have all its features.

    A category that `train` lacks becomes 0 in all features of its column.

    Raises:
        InputError: a column is missing, has text in place of numbers, or has an unknown class.
    """
    used = _used_columns(columns, train, drop)
    # The reader may have built the array of the features already.
    numbers: Matrix | None = getattr(columns, "matrix", None)
    is_ready = numbers and numbers.complete and numbers.names == train.feature_names and not train.one_hot
    if numbers and is_ready and not missing_cells(used[train.label]).any():
        return records(numbers.values, used[train.label], train, name)

    kept, notes = None, []
    if missing == "refuse":
        refuse_missing(used, name, train.label, remedy=True)
    else:
        kept, notes = complete_records(used, train.label, missing, name)
        used = {key: values[kept] for key, values in used.items()}
    labels = used.pop(train.label)

    known = train.preparation.columns
    cells, notes_on_categories = coded(used, known, name, listed=train.ranged)
    gaps = []
    end = 0
    for key, levels in known.items():
        begin, end = end, end + (1 if levels is None else len(levels))
        is_missing = missing_cells(cells[key]) if levels is None else cells[key] == GAP
        if is_missing.any():
            gaps.append(Gap(key, levels is not None, np.arange(begin, end), np.flatnonzero(is_missing)))
    notes += [*notes_on_categories, *notes_on_filling(tuple(gaps), len(labels))]
    return replace(records(one_hot_matrix(cells, known), labels, train, name, notes, tuple(gaps)), rows=kept)


def coded(
    columns: Mapping[str, NDArray[Any]],
    known: Mapping[str, Sequence[str] | None],
    name: str,
    listed: Collection[str] = (),
) -> tuple[dict[str, NDArray[Any]], list[str]]:
    """Return the cells of the `known` columns as `one_hot_matrix` takes them, and notes on unknown categories.

    The categories of the columns in `listed` come from `data.ranges`.
    """
    cells, notes = {}, []
    for key, categories in known.items():
        if categories is None:
            cells[key] = _numbers(columns[key], f"column {key!r}")
            continue
        levels, codes = declared_categories(key, columns[key], name)
        places = places_among(categories, levels)
        cells[key] = np.append(places, GAP)[codes]  # The code -1 of a missing cell selects the last entry.
        if unknown := [code for code, level in enumerate(levels) if places[code] == UNKNOWN and level != EMPTY]:
            fact = f"column {key!r} has categories that {'data.ranges' if key in listed else 'the training file'} lacks"
            count = int(np.isin(codes, unknown).sum())
            examples = few((repr(levels[code]) for code in unknown), 5)
            text = f"{fact} ({examples}), so all its features are 0 in {count} of {len(codes)} records"
            notes.append(
                Note(text, f"{fact}, for which all its features are 0", amount=count, share=count / len(codes))
            )
    return cells, notes


def names_in_other_case(names: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Return the wanted name for each column that differs from it only in letter case, and has no rival."""
    unknown = [name for name in names if name not in wanted]
    absent = [name for name in wanted if name not in names]
    counts = Counter(name.casefold() for name in (*unknown, *absent))
    by_folded = {name.casefold(): name for name in absent if counts[name.casefold()] == 2}
    return {name: by_folded[name.casefold()] for name in unknown if name.casefold() in by_folded}


def _used_columns(columns: Mapping[str, NDArray[Any]], train: Data, drop: Collection[str]) -> dict[str, NDArray[Any]]:
    """Return the label and the columns that become features, in the order of the training file."""
    if are_numbered(train.columns) and len(columns) != len(train.columns):
        raise InputError(
            f"it has {len(columns)} columns, and the training file has {len(train.columns)}. Give both the same "
            "columns, or name them in a first line"
        )
    keys = [key for key in train.columns if key == train.label or key not in drop]
    if absent := [key for key in keys if key not in columns]:
        hint = did_you_mean(absent[0], columns.keys() - train.columns.keys())
        raise InputError(
            f"it lacks the training file's column(s) {few(map(repr, absent))}{hint}; it has {few(map(repr, columns))}."
            " Give both files the same columns"
        )
    return {key: columns[key] for key in keys}


def matrix(given: Data, train: Data) -> Data:
    """Do the same as `records` for data whose labels are still as a file has them."""
    data = records(given.features, given.labels, train, given.name, given.notes, given.gaps)
    return data if given.places is None else replace(data, rows=np.flatnonzero(given.places >= 0))


def records(
    features: Any, labels: NDArray[Any], train: Data, name: str, notes: Sequence[str] = (), gaps: tuple[Gap, ...] = ()
) -> Data:
    """Return the records of a matrix with the features of `train`, and of labels as a file has them.

    Raises:
        InputError: there are no records, a class is unknown, or a value outside of the `gaps` is not a usable number.
    """
    for gap in gaps:  # Only the cells that will not be filled are checked.
        features[np.ix_(gap.records, gap.features)] = 0.0
    data = replace(
        train,
        features=features,
        labels=_labels(labels, train, name),
        name=name,
        notes=tuple(notes),
        gaps=gaps,
        columns={},
        places=None,
        is_labelled=None,
    )
    usable_extremes(data)
    return data


def network_inputs(inputs: NDArray[Any], labels: NDArray[Any], train: Data, name: str, stored_type: Any) -> Data:
    """Return records for a network, such as images. The inputs of `train` were stored with the type `stored_type`.

    Raises:
        InputError: the records have another shape or scale than those of `train`, or a class is unknown.
    """
    check_shape(inputs, train.features, "inputs")
    if (inputs.dtype == np.uint8) != (stored_type == np.uint8) or not np.can_cast(
        inputs.dtype, stored_type, "same_kind"
    ):
        # Only bytes are divided by 255, and only whole numbers are tokens.
        raise InputError(f"its inputs are {inputs.dtype}, and those of the training file {stored_type}. Use one type")
    labels = labels[:, 0] if labels.shape[1:] == (1,) else labels
    check_shape(labels, train.labels, "labels")
    labels = _labels(labels, train, name)
    converted = as_data((inputs.astype(stored_type, copy=False), np.zeros(len(labels))), name=name)
    return replace(train, features=converted.features, labels=labels, name=name, notes=(), columns={}, held_out=None)


def check_shape(values: NDArray[Any], of_training: Any, what: str) -> None:
    """Raise an error if the features or labels of a record have another shape than those of a training record."""
    if values.ndim == 0 or values.shape[1:] != tuple(of_training.shape[1:]):
        raise InputError(
            f"its {what} have the shape {list(values.shape)}, and those of the training file "
            f"{list(of_training.shape)}. Give all records the same shape"
        )


def _labels(values: NDArray[Any], train: Data, name: str) -> NDArray[Any]:
    """Return labels as the class numbers of `train`, or as numbers of the same type if it has no list of classes."""
    if not len(values):
        raise InputError("it has no records. Add some, or remove this key")
    label = train.label or "label"
    refuse_missing({label: values}, name, label)
    if not train.classes:
        numbers = _numbers(values, f"the label {label!r}")
        if train.labels.dtype.kind != "f" and (numbers != numbers.round()).any():
            raise InputError("its labels have fractions, and those of the training file are classes. Use integers")
        return numbers.astype(train.labels.dtype)
    if values.dtype.kind in "fiub":
        distinct, codes = levels_of(values)
        # The names of classes are rounded, unless the label is `categorical`.
        exact_names, _ = declared_categories(label, np.array(distinct), name)
        names = [
            exact if exact in train.classes else class_name(value)
            for exact, value in zip(exact_names, distinct, strict=True)
        ]
    else:
        names, codes = declared_categories(label, values, name)
    places = places_among(train.classes, names)
    if unknown := [one for one, place in zip(names, places, strict=True) if place < 0]:
        raise InputError(
            f"it has classes that the training file lacks: {few(map(repr, unknown), 5)}. Correct them to one of "
            f"{few(map(repr, train.classes))}, or remove their records"
        )
    return places[codes]


def _numbers(values: NDArray[Any], what: str) -> NDArray[Any]:
    """Return a column that has numbers in the training file, or raise an error that shows a cell without one."""
    if values.dtype.kind in "fiub":
        return values
    cells = [(record, str(cell)) for record, cell in enumerate(values.ravel()) if cell is not None]
    if not cells:
        return np.full(values.shape, np.nan)
    words = ((record, cell) for record, cell in cells if not cell.lstrip("+-").replace(".", "", 1).isdecimal())
    record, cell = next(words, cells[0])
    raise InputError(f"{what} has numbers in the training file, but {cell!r} in record {record} is text. Correct it")
