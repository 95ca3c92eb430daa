"""The key `data.keep_classes`, which restricts a data set to some of its classes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedsim.data.batches import Unloaded
from fedsim.data.holding import of_ranks
from fedsim.data.missing import places_of, removed_by
from fedsim.data.readers.categories import PLAIN_NUMBER, places_among
from fedsim.data.records import Data
from fedsim.data.table import select_records
from fedsim.errors import InputError, few


def with_classes(data: Data, labels: Sequence[int | float | str]) -> Data:
    """Return the records with these labels, in all sets. Their classes keep their order, and are numbered from 0.

    Raises:
        InputError: the records have no single class, a label is unknown or repeated, or no records remain.
    """
    if isinstance(data.features, Unloaded):
        raise InputError("data.keep_classes: these records are used unchanged. Filter them before you save them")
    if data.task == "regression" or data.labels.ndim > 1 or data.vocabulary:
        raise InputError(
            f"data.keep_classes: the records of {data.name!r} do not have one class each. For a file with numbered"
            " classes, set data.task: classification"
        )
    kept = _class_numbers(data, labels)
    names = tuple(data.classes[number] for number in kept)

    def restricted(table: Data) -> Data:
        records = np.flatnonzero(np.isin(table.labels, kept))
        for node, own in table.node_ranges().items() if table.holding else ():
            if table.holding and not np.isin(table.labels[own], kept).any():
                title = table.holding.title(node)
                raise InputError(f"data.keep_classes: {title} has no records of {few(names)}. Keep other classes")
        if not len(records):
            raise InputError(f"data.keep_classes: {table.name!r} has no records of {few(names)}. Keep other classes")
        places = places_of(records, len(table))
        return replace(
            select_records(table, records),
            labels=kept.searchsorted(table.labels[records]),
            task="binary" if len(kept) == 2 else "multiclass",
            classes=names,
            class_names=names if data.class_names else (),
            label_values=None,
            has_ignored_class=data.has_ignored_class and data.classes[-1] in names,
            places=places if table.places is None else np.where(table.places >= 0, places[table.places], -1),
            has_listed_classes=True,
            removed={
                **table.removed,
                "data.keep_classes": {},
                **removed_by("data.keep_classes", table.columns, places),
            },
            own_tests=[places[own][places[own] >= 0] for own in table.own_tests],
            own_validation=[places[own][places[own] >= 0] for own in table.own_validation],
        )

    return data.map_sets(restricted)


def _class_numbers(data: Data, labels: Sequence[int | float | str]) -> NDArray[np.int64]:
    """Return the ascending numbers of the classes with these labels. Classes with words as names also go by number."""
    texts = [str(label) for label in labels]
    numbers = places_among(data.classes, texts)
    if not any(map(PLAIN_NUMBER.fullmatch, data.classes)):
        by_number = places_among([str(number) for number in range(len(data.classes))], texts)
        numbers = np.where(numbers < 0, by_number, numbers)
    for label, number in zip(labels, numbers, strict=True):
        if number < 0 or not any(of_ranks(data.holding, number in data.labels)):
            raise InputError(f"data.keep_classes: no training record has the class {label!r}. Use {few(data.classes)}")
    if len(set(numbers)) < len(numbers):
        raise InputError(f"data.keep_classes: got {list(labels)}, which repeats a class. List each one once")
    return np.sort(numbers)
