"""The features and the format of a Hugging Face Dataset: names of classes, missing labels and columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.data.batches import LABELS, Label
from fedsim.data.readers.arrow import arrow_columns
from fedsim.data.record_keys import Accepted
from fedsim.errors import InputError, few

NO_LABEL = -1  # the value of a ClassLabel in a record without a label


class LabelColumn(NamedTuple):
    """The column of the labels in some data sets, and the names of all their classes by number."""

    column: str
    names: tuple[str, ...]


def is_dataset(data: Any) -> bool:
    """Return whether data are a Dataset of Hugging Face. This does not import the library."""
    return any((kind.__module__, kind.__name__) == ("datasets.arrow_dataset", "Dataset") for kind in type(data).__mro__)


def sources(data: Any) -> Iterator[Any]:
    """Yield the data sets from which the subsets and concatenations of torch take their records."""
    if type(data) is torch.utils.data.ConcatDataset:
        for part in data.datasets:
            yield from sources(part)
    elif type(data) is torch.utils.data.Subset:
        yield from sources(data.dataset)
    else:
        yield data


def has_transform(data: Any) -> bool:
    """Return whether a function of the user changes the records of such a Dataset when they are read."""
    return is_dataset(data) and data.format["type"] == "custom"


def formatted_like(data: Any, other: Any) -> Any:
    """Return a Dataset with the format or the transform of another one."""
    form = other.format
    return data.with_format(form["type"], form["columns"], form["output_all_columns"], **form["format_kwargs"])


def class_names(parts: Collection[Any], label: Label) -> tuple[str, ...]:
    """Return the class names, indexed by class number. The result is empty if the labels have no names.

    `parts` are the data of the splits or clients. One of them may lack the last classes, so the longest list of names
    counts.

    Raises:
        InputError: they give different names to the same number, in any column.
    """
    # A part may be a Subset or a ConcatDataset of torch. The names are stored in the Datasets inside it.
    datasets = [dataset for part in parts for dataset in sources(part)]

    longest_by_column: dict[str, tuple[str, ...]] = {}
    for dataset in datasets:
        for column, names in _category_names_by_column(dataset).items():
            # A split may lack the last classes, so the shorter list must be the beginning of the longer one.
            shorter, longer = sorted((longest_by_column.get(column, ()), names), key=len)
            if shorter != longer[: len(shorter)]:
                raise InputError(
                    f"data: the splits or clients number the classes of {column} differently: {few(longer)},"
                    f" and {few(shorter)}. Call align_labels_with_mapping on each with the same mapping"
                )
            longest_by_column[column] = longer

    # The first data set whose classes have names decides which column has the labels.
    for dataset in datasets:
        if classes := _label_column_and_names(dataset, label):
            return longest_by_column[classes.column]
    return ()


def harmonise_labels[Key](
    parts: Mapping[Key, Any], label: Label, ignored: int
) -> tuple[dict[Key, Any], tuple[str, ...]]:
    """Give Hugging Face Datasets a common numbering of categories, and remove their unlabelled records.

    A test or validation split in which no record has a label is always removed. Other kinds of data stay unchanged.

    Args:
        parts: the data of each split or client.
        label: name of the label column. If it is no text, a usual name such as "label" is used.
        ignored: the label that the loss skips. Hugging Face gives unlabelled records the label -1. So with
            `ignored=-1`, they do no harm and are kept.

    Returns:
        The data sets, and notes on the changes.
    """
    renumbered = dict(parts)
    notes = []
    named_columns = dict.fromkeys(column for part in parts.values() for column in _category_names_by_column(part))
    for column in named_columns:
        changed, names = _renumbered(renumbered, column)
        renumbered |= changed
        if changed:
            notes.append(
                f"the splits or clients number their classes differently, so all use this order in {column}: "
                f"{few(names)}"
            )

    labelled, removal_notes = _without_unlabelled_records(renumbered, label, ignored)
    return labelled, (*notes, *removal_notes)


def _renumbered[Key](parts: Mapping[Key, Any], column: str) -> tuple[dict[Key, Any], list[str]]:
    """Give the categories of a column one numbering. Return the changed data sets, and the names by number."""
    names_by_part = {
        key: classes.names for key, part in parts.items() if (classes := _label_column_and_names(part, column))
    }
    # The longest list decides the order, or in a tie the first one.
    longest_first = sorted(names_by_part.values(), key=len, reverse=True)
    common_names = list(dict.fromkeys(name for names in longest_first for name in names))
    number_by_name = {name: number for number, name in enumerate(common_names)}

    changed = {}
    for key, old_names in names_by_part.items():
        has_common_numbering = list(old_names) == common_names[: len(old_names)]
        if has_common_numbering:
            continue
        # A missing label is -1. As an index, it selects the appended last entry, and so stays missing.
        new_by_old_number = np.array([*(number_by_name[name] for name in old_names), NO_LABEL])
        new_labels = new_by_old_number[_category_numbers(parts[key], column)]
        changed[key] = _with_labels(parts[key], column, new_labels, common_names)
    return changed, common_names


def _with_labels(data: Any, column: str, labels: NDArray[np.int64], names: list[str]) -> Any:
    """Return a copy of a Dataset in which `column` has new labels. The output format or transform is kept."""
    from datasets import ClassLabel

    # Flattening stores the rows in their visible order, which is that of `labels`.
    plain = data.with_format(None).flatten_indices(keep_in_memory=True)
    relabelled = plain.remove_columns(column).add_column(column, labels, feature=ClassLabel(names=names))
    in_original_column_order = relabelled.select_columns(data.column_names)
    return formatted_like(in_original_column_order, data)


def _without_unlabelled_records[Key](
    parts: Mapping[Key, Any], label: Label, ignored: int
) -> tuple[dict[Key, Any], list[str]]:
    """Remove the records that have no label. Return the remaining data sets, and notes on the removals."""
    result = dict(parts)
    notes = []
    n_removed = 0
    loss_needs_all_labels = ignored != NO_LABEL
    for key, part in parts.items():
        classes = _label_column_and_names(part, label)
        if classes is None:
            continue
        has_label = _category_numbers(part, classes.column) != NO_LABEL
        is_unlabelled_evaluation_split = key in ("test", "validation") and not has_label.any()
        if is_unlabelled_evaluation_split:
            notes.append(f"no record of the split {key} has a label, so the run leaves it out")
            del result[key]
        elif loss_needs_all_labels and not has_label.all():
            result[key] = part.select(np.flatnonzero(has_label), keep_in_memory=True)
            n_removed += len(part) - len(result[key])
    if n_removed:
        # `step` is the option of a network for a custom training step, which gets all records.
        notes.append(f"{n_removed} records have no label (-1), and are left out. To train on them, use step")
    return result, notes


def _label_column_and_names(data: Any, label: Label) -> LabelColumn | None:
    """Return the label column of a data set with the names of its classes, or None if it names none."""
    features = data.features if is_dataset(data) else {}
    keys = (label,) if isinstance(label, str) else LABELS
    column = next((key for key in keys if key in features), None)
    if column is None or not hasattr(features[column], "names"):
        return None
    return LabelColumn(column, tuple(features[column].names))


def _category_names_by_column(data: Any) -> dict[str, tuple[str, ...]]:
    """Return the names of the categories in each column that has them, also in sequences."""
    features = data.features if is_dataset(data) else {}
    # For a column of sequences, the attribute `feature` is the type of their elements. A ClassLabel has `names`.
    element_types = {column: getattr(kind, "feature", kind) for column, kind in features.items()}
    return {column: tuple(kind.names) for column, kind in element_types.items() if hasattr(kind, "names")}


def _category_numbers(data: Any, column: str) -> NDArray[np.int64]:
    """Return the number of each record's category in a column, or `NO_LABEL` if the cell is empty."""
    return data.select_columns([column]).with_format("arrow")[:][column].fill_null(NO_LABEL).to_numpy()


def columns(data: Any) -> dict[str, NDArray[Any]]:
    """Return the columns that a partition can use: those with one number or text for each record."""
    names = _scalar_columns(data)
    # Read the rows with `[:]`, because the underlying table `data.data` would ignore `shuffle` and `select`.
    return arrow_columns(data.select_columns(names).with_format("arrow")[:]) if names else {}


def is_table(data: Any, label: str | None, accepted: Accepted | None, drop: Collection[str]) -> bool:
    """Return whether a Dataset is a table: several features, each in a column of single numbers or texts.

    A Dataset with a column `text` is no table. Neither is one whose features are all arguments of the network's
    `forward`, which `accepted` lists. The network gets such features by name.
    """
    if not is_dataset(data) or has_transform(data):
        return False
    visible_columns = set(_visible_columns(data))
    if not visible_columns.issubset(_scalar_columns(data)):
        return False
    label_columns = LABELS if label is None else (label,)
    features = visible_columns - {*drop, *label_columns}
    if len(features) <= 1 or "text" in features:
        return False
    arguments_of_forward = accepted.names if accepted else ()
    return not features.issubset(arguments_of_forward)


def frame(table: Any, drop: Collection[str]) -> Any:
    """Return a Dataset as a pandas frame. Other tables are returned unchanged.

    `drop` names columns that are no inputs of the network. A partition may still need them, so the frame has them even
    if the Dataset's format hides them. Other hidden columns are left out.
    """
    if not is_dataset(table):
        return table
    needed_columns = (*_visible_columns(table), *drop)
    in_original_order = [name for name in table.column_names if name in needed_columns]
    return table.to_pandas()[in_original_order]


def table_notes(table: Any, label: str | None, drop: Collection[str]) -> tuple[str, ...]:
    """Return a note if the inputs of a table contain categories, which the model gets as numbers."""
    categorical_columns = [
        name
        for name in _visible_columns(table)
        if hasattr(table.features[name], "names") and name not in (label, *drop)
    ]
    if not categorical_columns:
        return ()
    return (
        f"the model gets the numbers of the categories in {few(categorical_columns)}. "
        "For one-hot inputs, store them as text",
    )


def byte_columns(data: Any) -> list[str]:
    """Return the names of the columns that store uint8 arrays. Hugging Face returns these with a wider integer type."""
    features = data.features if is_dataset(data) and not has_transform(data) else {}
    return [name for name, kind in features.items() if hasattr(kind, "shape") and kind.dtype == "uint8"]


def _scalar_columns(data: Any) -> list[str]:
    """Return the columns that have one number or text for each record."""
    features = data.features if is_dataset(data) else {}
    return [name for name, kind in features.items() if type(kind).__name__ in ("Value", "ClassLabel")]


def _visible_columns(data: Any) -> list[str]:
    """Return the columns that the records have in their format."""
    return data.column_names if data.format["output_all_columns"] else data.format["columns"]
