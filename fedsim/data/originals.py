"""Data for a custom step: the records stay as they are, and their labels are only read for a partition."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Sized
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.data import hugging_face
from fedsim.data.batches import Label, Originals, label_in
from fedsim.data.conversion import as_labels
from fedsim.data.reading import is_pair, refuse_other_than_dataset
from fedsim.data.records import Data
from fedsim.errors import InputError
from fedsim.system.generators import seeded


class Rows:
    """A Dataset whose records are the rows of some arrays or lists, or of dictionaries of them."""

    def __init__(self, columns: Sequence[Any], split_name: str) -> None:
        """Store the columns, which must have the same length. Each is an array, a list, or a dictionary of them."""
        self._columns = [dict(one) if isinstance(one, Mapping) else one for one in columns]
        self._arrays = []
        for column in self._columns:
            self._arrays += column.values() if isinstance(column, dict) else [column]
        lengths = [len(array) if isinstance(array, Sized) else 0 for array in self._arrays]
        if len(set(lengths)) != 1:
            raise InputError(f"{split_name}: its parts have {lengths} records. Give the same number in each")

    def __len__(self) -> int:
        return len(self._arrays[0])

    def __getitem__(self, place: int) -> tuple[Any, ...]:
        # pandas selects by position with `iloc`. Other arrays are indexed directly.
        return tuple(self._map_arrays(lambda array: getattr(array, "iloc", array)[place]))

    @property
    def are_numbers(self) -> bool:
        """Whether all columns are dense tensors, or arrays of numbers."""
        return all(map(_has_numbers, self._arrays))

    def stacked(self, places: NDArray[np.int64]) -> list[Any]:
        """Return the batch that `default_collate` makes of these records, if they are numbers."""
        # torch is slow to convert an index from NumPy, and would do so for every column.
        index = torch.from_numpy(places)
        return self._map_arrays(
            lambda column: column[index] if isinstance(column, torch.Tensor) else torch.as_tensor(column[places])
        )

    def _map_arrays(self, function: Any) -> list[Any]:
        """Apply a function to each array or list, and return the results in the structure of the columns."""
        return [
            {key: function(array) for key, array in column.items()} if isinstance(column, dict) else function(column)
            for column in self._columns
        ]


def _has_numbers(column: Any) -> bool:
    if isinstance(column, torch.Tensor):
        return column.layout == torch.strided
    return isinstance(column, np.ndarray) and column.dtype.kind in "fiubc"


def dataset_of(given: Any, split_name: str) -> Any:
    """Return data as a Dataset.

    A tuple has one array or list for each part of a record, as a `TensorDataset` has.
    """
    if type(given) is torch.utils.data.TensorDataset:
        return Rows(given.tensors, split_name)
    if isinstance(given, tuple) or _is_inputs_and_labels(given):
        return Rows(given, split_name)
    refuse_other_than_dataset(given, split_name)
    return given


def _is_inputs_and_labels(given: Any) -> bool:
    """Return whether data are `[all inputs, array of all labels]`, and not a list of two records."""
    if not is_pair(given):
        return False
    inputs, labels = given
    return hasattr(labels, "shape") and len(inputs) == len(labels)


def table_of(given: Any, split_name: str, name: str, label: Label) -> Data:
    """Wrap a Dataset or a tuple of arrays as `Data`, which reads records only when they are requested.

    Args:
        given: the records of one split.
        split_name: "train", "test" or "validation", for error messages.
        name: the name of the whole data.
        label: where a record has its label.
    """
    dataset = dataset_of(given, split_name)
    if not len(dataset):
        raise InputError(f"{split_name}: it has no records")

    def read(indices: list[int]) -> list[Any]:
        if getattr(dataset, "__getitems__", None):  # A torch Dataset may offer this method to read a whole batch.
            return dataset.__getitems__(indices)
        return [dataset[index] for index in indices]

    # `Rows` wraps plain arrays. If they hold numbers, it can return a whole batch without reading single records.
    read_stacked_batch = dataset.stacked if isinstance(dataset, Rows) and dataset.are_numbers else None
    user_datasets = _datasets_with_user_code(dataset)
    # `Originals` gives the records as they are, through `read`.
    records: Any = Originals(
        read, places=np.arange(len(dataset)), label=label, stacked=read_stacked_batch, datasets=user_datasets
    )
    columns = hugging_face.columns(dataset)
    # The NaN labels and the task "regression" are placeholders until a partition asks for labels (`with_labels`).
    return Data(features=records, labels=np.full(len(dataset), np.nan), columns=columns, name=name, task="regression")


def _datasets_with_user_code(dataset: Any) -> tuple[Any, ...]:
    """Return the Datasets that may run the user's code when a record of `dataset` is read.

    That code could keep a state, which all nodes would share. A network therefore watches these Datasets.
    """
    # `sources` unwraps torch's Subset and ConcatDataset. It yields any other data set as it is.
    unwrapped = hugging_face.sources(dataset)
    # Lists and `Rows` only look up stored records.
    return tuple(source for source in unwrapped if not isinstance(source, list | Rows))


def with_labels(data: Data, partition: str | None) -> Data:
    """Return the data with one label for each record, which a partition can use.

    Only the records for a custom step (`Originals`) are read here. Other data have their labels already.

    Args:
        partition: the kind of the partition if it needs labels. With None, data without labels are returned unchanged.

    Raises:
        InputError: this partition needs labels, and the records have none.
    """
    records = data.features
    if not isinstance(records, Originals):
        return data
    labels = _read_labels(records)
    has_one_label_per_record = labels.size == len(data)
    if has_one_label_per_record:
        return _with_classes_or_targets(data, labels.reshape(-1))
    if partition is None:
        return data
    raise InputError(
        f"partition.kind: {partition!r} needs one label for each record, and the records show none. Set label to "
        "its key or to a function of a record, or use iid or dirichlet_sizes"
    )


def _read_labels(records: Originals) -> NDArray[Any]:
    """Read all records and return their labels. The array is empty if the labels are neither numbers nor text."""

    def read_label(place: int) -> Any:
        record = records.fetch(np.array([place]))[0]
        return label_in(record, records.label)

    # A Dataset may use random numbers. With a fixed seed, all processes read the same labels.
    with seeded(0):
        values = [read_label(place) for place in range(len(records))]
    try:
        return np.asarray(as_labels(values))
    except InputError:
        return np.empty(0)


def _with_classes_or_targets(data: Data, labels: NDArray[Any]) -> Data:
    """Return data with these labels: regression targets if any has a fractional part, and classes otherwise."""
    if labels.dtype.kind == "f" and (labels != labels.round()).any():
        return replace(data, labels=labels)
    class_values, class_numbers = _numbered_classes(labels)
    classes = tuple(map(str, class_values.tolist()))
    return replace(data, labels=class_numbers, task="binary" if len(classes) == 2 else "multiclass", classes=classes)


def _numbered_classes(labels: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the label that each class stands for, and the class number of each record."""
    distinct, ranks = np.unique(labels, return_inverse=True)
    # Small whole numbers are class numbers already, even if some classes do not occur.
    are_class_numbers = labels.dtype.kind == "i" and distinct[0] >= 0 and distinct[-1] < len(labels)
    if are_class_numbers:
        return np.arange(distinct[-1] + 1), labels
    return distinct, ranks
