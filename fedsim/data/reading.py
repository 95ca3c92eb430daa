"""Reads arrays and Datasets as pairs of inputs and labels, and keeps them in memory if they provably never change."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from fedsim.data import hugging_face
from fedsim.data.batches import LABELS, Batches
from fedsim.data.conversion import Inputs, Labels, as_inputs, as_labels, stacked
from fedsim.data.record_keys import Keys
from fedsim.errors import InputError
from fedsim.system.attributes import GENERATORS, Attributes
from fedsim.system.generators import generator_states, seeded
from fedsim.system.memory import memory

SHARE = 0.25  # share of the memory up to which all inputs of a Dataset are loaded at once
RECORDS_PER_COMPARISON = 256  # A second reading is compared with the first in parts of at most this size.
TOO_LARGE = "its records are too large for the memory"
RANDOM = "its Dataset uses random numbers"
UNSEEDED = "its Dataset returns other records each time"
BYTES_NOTE = "inputs that are bytes count as images, and are divided by 255. To keep them, use step"


class Pairs(NamedTuple):
    """Inputs and labels of all records, and notes for the user."""

    inputs: torch.Tensor | Batches
    labels: Labels
    notes: tuple[str, ...] = ()


def is_pair(data: Any) -> bool:
    """Return whether data are a pair of all inputs and all labels, and not a list of two records."""
    has_two_items = isinstance(data, tuple | list) and len(data) == 2
    if not has_two_items:
        return False
    # Inputs are an array, or a dictionary of arrays. Labels are a list or an array.
    may_be_inputs = isinstance(data[0], Mapping) or hasattr(data[0], "shape")
    return may_be_inputs and _has_axis(data[1])


def _has_axis(labels: Any) -> bool:
    return isinstance(labels, list | tuple) or bool(np.ndim(labels))


def refuse_moved_columns(splits: Iterable[Any]) -> None:
    """Raise an InputError if splits of the form `(features frame, labels frame)` order their columns differently.

    Such frames become plain arrays, so their columns are later matched by position, and not by name.
    """
    feature_positions: dict[Any, int] = {}
    label_positions: dict[Any, int] = {}
    for features, labels in filter(is_pair, splits):
        _check_column_positions(features, feature_positions)
        _check_column_positions(labels, label_positions)


def _check_column_positions(frame: Any, known_positions: dict[Any, int]) -> None:
    """Raise an InputError if a column of a frame is not at its known position. Add new columns to the known ones."""
    positions = {name: position for position, name in enumerate(getattr(frame, "columns", ()))}
    for name, position in positions.items():
        earlier = known_positions.setdefault(name, position)
        if earlier != position:
            raise InputError(
                f"data: {name!r} is column {earlier} of one split or client, and column {position} of another. "
                "Give all the same order, as with test[train.columns]"
            )


def pairs_of(given: Any, split_name: str, keys: Keys) -> Pairs:
    """Return the records of a pair of arrays or of a Dataset."""
    if is_pair(given):
        if keys.label is not None:
            raise InputError(
                f"Network: label {keys.label!r} names a column of a frame or a key of records, and arrays have none. "
                "Remove it"
            )
        return _of_arrays(*given)
    if type(given) is torch.utils.data.TensorDataset and len(given.tensors) == 2:
        return _of_arrays(*given.tensors)
    refuse_other_than_dataset(given, split_name)
    if not len(given):
        raise InputError(f"{split_name}: it has no records")
    # A Dataset may use random numbers when it is read. With a fixed seed, all processes read the same labels.
    # `seeded` restores the global generators afterwards, so the user's script is not affected.
    with seeded(0):
        return _of_dataset(given, split_name, keys)


def refuse_other_than_dataset(given: Any, split_name: str) -> None:
    """Reject objects whose records cannot be read by number.

    Raises:
        InputError: the message explains which objects are supported.
    """
    if isinstance(given, type):
        raise InputError(f"{split_name}: got the class {given.__name__}. Give an object: {given.__name__}(...)")
    is_stream = isinstance(given, torch.utils.data.IterableDataset)
    has_records = hasattr(given, "__getitem__") and isinstance(given, Sized)
    if has_records and not (is_stream or isinstance(given, Mapping | str)):
        return
    raise InputError(
        f"{split_name}: got {type(given).__name__}. Give (inputs, labels), a pandas frame, or a Dataset "
        f"with a length{_hint_on_finding_dataset(given)}"
    )


def _hint_on_finding_dataset(given: Any) -> str:
    """Return the end of a message that says how to get a Dataset from a dictionary, a loader or a stream."""
    if isinstance(given, Mapping):
        return f"; it contains {', '.join(map(repr, given))}. Pass one of them as train, and another one as test"
    if hasattr(given, "dataset"):
        return "; a loader has one as its .dataset"
    if isinstance(given, torch.utils.data.IterableDataset):
        return "; for a stream, list(...) reads all records"
    return ""


def _of_arrays(inputs: Any, labels: Any) -> Pairs:
    """Return the records of arrays of inputs and labels.

    A memory-mapped file or an array of bytes may not fit into memory once it is converted to floats. It is then
    converted batch by batch.
    """

    def read_inputs(places: list[int]) -> tuple[Inputs, None]:
        """Return the converted inputs of a batch, and None because the labels are already in memory."""
        return as_inputs(inputs[places]), None

    may_outgrow_memory = isinstance(inputs, np.memmap) or _is_bytes(inputs)
    if may_outgrow_memory and len(inputs):
        first = as_inputs(inputs[0])
        if _is_too_large(first, len(inputs)):
            batches = _lazy_batches(read_inputs, len(inputs), first, why=TOO_LARGE)
            return Pairs(batches, as_labels(labels), _notes_on_bytes(inputs))
    return Pairs(_tensor_or_batches(as_inputs(inputs)), as_labels(labels), _notes_on_bytes(inputs))


def _tensor_or_batches(inputs: Inputs) -> torch.Tensor | Batches:
    """Return the inputs of all records in a form for `Data.features`, which cannot be a dictionary.

    A tensor stays as it is. A dictionary of tensors becomes a `Batches`, which selects the same rows from each of them.
    """
    if isinstance(inputs, torch.Tensor):
        return inputs
    counts = {name: len(values) for name, values in inputs.items()}
    if len(set(counts.values())) != 1:
        listed_counts = ", ".join(f"{count} of {name}" for name, count in counts.items())
        raise InputError(f"data: {listed_counts or 'no inputs'}. Give the same number of records for each input")

    def read(places: list[int]) -> tuple[Inputs, None]:
        """Return the inputs of some records, and None in place of their labels."""
        rows = torch.tensor(places, dtype=torch.int64)
        return {name: values[rows] for name, values in inputs.items()}, None

    n_records = max(counts.values())  # All counts are equal.
    return _lazy_batches(read, n_records, inputs, why="it has named inputs")


def _lazy_batches(read: Callable[[list[int]], Any], count: int, first: Inputs, why: str) -> Batches:
    """Return `count` records that `read` loads on demand. `why` tells the user why they are not stored as one array.

    `first` is the input of one record, which shows the shape. If it is a dictionary, only its keys are used.
    """
    if isinstance(first, torch.Tensor):
        return Batches(read, np.arange(count), why, tuple(first.shape))
    return Batches(read, np.arange(count), why, names=tuple(first))


class _RecordReader:
    """Reads the records of a Dataset as pairs of input and label."""

    def __init__(self, dataset: Any, split_name: str, keys: Keys) -> None:
        """Prepare to read a Dataset.

        The Hugging Face Datasets within it return arrays of bytes as wider integers. Their columns of bytes are noted,
        so that `record` can restore the type.
        """
        self.dataset = dataset
        self.split_name = split_name
        self.keys = keys
        sources = hugging_face.sources(dataset)
        self._byte_columns = {name for source in sources for name in hugging_face.byte_columns(source)}

    def record(self, place: int) -> tuple[Any, Any]:
        """Return the input and the label of the record with the index `place`, before they become tensors."""
        item = self.dataset[place]
        if isinstance(item, Mapping):
            # Hugging Face returns bytes as wider whole numbers.
            restored = {name: np.asarray(item[name]).astype(np.uint8) for name in self._byte_columns if name in item}
            item = self.keys.pair({**item, **restored}, self.split_name)
        if not isinstance(item, Sequence) or len(item) != 2:
            raise InputError(
                f"{self.split_name}: its records are {type(item).__name__}. Use pairs of input and label, or step"
            )
        return item[0], item[1]

    def batch(self, places: list[int], first: Inputs) -> tuple[Inputs, Labels]:
        """Return the converted inputs and labels of some records. Each input must have the form of `first`."""
        inputs, labels = zip(*map(self.record, places), strict=True)
        return stacked(list(map(as_inputs, inputs)), places, first), as_labels(labels)

    def all_labels(self) -> Labels:
        """Read all records, and return only their labels."""
        records = map(self.record, range(len(self.dataset)))
        return as_labels([label for _, label in records])


def _of_dataset(dataset: Any, split_name: str, keys: Keys) -> Pairs:
    """Return the records of a Dataset: in memory if they fit and never change, and else as a reader of batches.

    `keys` picks the inputs and the label from records that are dictionaries.
    """
    count = len(dataset)
    reader = _RecordReader(dataset, split_name, keys)
    is_constant = all(map(_is_constant, hugging_face.sources(dataset)))
    # Only a Dataset that may change needs a detector. It notes the Dataset's state now, before any record is read.
    detector = None if is_constant else _ChangeDetector(dataset)
    raw_first_input, _ = reader.record(0)
    first = as_inputs(raw_first_input)
    notes = _notes_on_bytes(raw_first_input)
    read = partial(reader.batch, first=first)

    why_first_record_may_change = None if detector is None else detector.why_records_may_change()
    is_large = _is_too_large(first, count)

    def in_batches(why: str) -> Pairs:
        """Return inputs that are read on demand, and all labels, which the partition needs. `why` is for the user."""
        random_notes = _notes_on_unseeded_randomness(split_name, why, detector)
        if is_large:
            all_labels, label_notes = _labels_of_large(reader, is_constant)
        else:
            all_labels, label_notes = reader.all_labels(), ()
        return Pairs(_lazy_batches(read, count, first, why), all_labels, notes + random_notes + label_notes)

    if why_first_record_may_change:
        return in_batches(why_first_record_may_change)
    if is_large:
        return in_batches(TOO_LARGE)
    # Reading all records may still show that they change.
    inputs, labels = read(list(range(count)))
    why_records_change = _why_records_change(detector, read, inputs, labels)
    if why_records_change:
        return in_batches(why_records_change)
    return Pairs(_tensor_or_batches(inputs), labels, notes)


def _why_records_change(
    detector: _ChangeDetector | None, read: Callable[[list[int]], Any], inputs: Inputs, labels: Labels
) -> str | None:
    """Return why a Dataset may give other records next time, or None if there is no sign of that.

    `read` has just returned all its records as `inputs` and `labels`. A Dataset that is known to be constant has no
    `detector` of changes, and needs no check.
    """
    if detector is None:
        return None
    return detector.why_records_may_change() or _why_second_reading_differs(read, inputs, labels)


def _labels_of_large(reader: _RecordReader, is_constant: bool) -> tuple[Labels, tuple[str, ...]]:
    """Return the labels of a large Dataset, if possible without reading its inputs, and notes for the user.

    `is_constant` means that the Dataset has no transform and always returns the same records. Its stored labels are
    then certainly right, and need no note.
    """
    labels = _stored_labels(reader.dataset, reader.record, reader.keys.label)
    if labels is None:
        return reader.all_labels(), ()
    if is_constant:
        return labels, ()
    return labels, (
        f"{reader.split_name} is large, so partitions use its stored labels, even if its transform changes some",
    )


def _notes_on_unseeded_randomness(
    split_name: str, reason_for_batches: str, detector: _ChangeDetector | None
) -> tuple[str, ...]:
    """Return a note if the Dataset has random numbers that the seed does not control.

    There are two signs: the records differed between two readings for no visible cause (the reason `UNSEEDED`), or
    `detector` saw the Dataset use a generator of its own.
    """
    if reason_for_batches == UNSEEDED or (detector and detector.has_own_generator()):
        return (
            f"the records of {split_name} change without the global generators of torch, NumPy or Python, so the seed "
            "does not repeat this run. Use these generators in the Dataset",
        )
    return ()


def _is_constant(dataset: Any) -> bool:
    """Return whether the type of a data set shows that it returns the same records every time."""
    if hugging_face.is_dataset(dataset) and type(dataset).__module__.startswith("datasets."):
        return not hugging_face.has_transform(dataset)
    return type(dataset) in (list, tuple, torch.utils.data.TensorDataset)


class _ChangeDetector:
    """Notices if reading a Dataset uses random numbers, or changes its attributes."""

    def __init__(self, dataset: Any) -> None:
        self._attributes = Attributes({"dataset": dataset}, largest_array=0)
        self._initial_generator_states = generator_states()

    def why_records_may_change(self) -> str | None:
        """Return why the records that were read so far may differ next time, or None."""
        if generator_states() != self._initial_generator_states or self.has_own_generator():
            return RANDOM
        return "its Dataset changes its attributes" if self._attributes.changed() else None

    def has_own_generator(self) -> bool:
        """Return whether the Dataset has used a generator among its attributes."""
        return any(isinstance(self._attributes.objects.get(path), GENERATORS) for path in self._attributes.changed())


def _why_second_reading_differs(read: Callable[[list[int]], Any], inputs: Inputs, labels: Labels) -> str | None:
    """Read all records again. Return the reason `UNSEEDED` if they differ from `inputs` and `labels`, or else None.

    The records are read in small parts, so that they are never all in memory twice.
    """
    n_parts = math.ceil(len(labels) / RECORDS_PER_COMPARISON)
    first_reading = tree_leaves((inputs, labels))  # a flat list: an array for each input, and one for the labels
    for places in np.array_split(np.arange(len(labels)), n_parts):
        for whole_array, new_values in zip(first_reading, tree_leaves(read(places.tolist())), strict=True):
            old_values = np.asarray(whole_array[places])
            may_have_nan = old_values.dtype.kind == "f"
            if not np.array_equal(old_values, np.asarray(new_values), equal_nan=may_have_nan):
                return UNSEEDED
    return None


def _stored_labels(dataset: Any, read_record: Callable[[int], tuple[Any, Any]], label: str | None) -> Labels | None:
    """Return the labels from an attribute or column of a Dataset, or None. This avoids reading all inputs.

    `label` is the name of this attribute or column. If it is None, the usual names are tried.
    """
    columns = hugging_face.columns(dataset)
    for name in LABELS if label is None else (label,):
        stored = columns.get(name, getattr(dataset, name, None))
        if isinstance(stored, Sized) and len(stored) == len(dataset):
            labels = as_labels(stored)
            if _match_first_and_last_record(labels, read_record, n_records=len(dataset)):
                return labels
    return None


def _match_first_and_last_record(stored: Labels, read_record: Callable[[int], tuple[Any, Any]], n_records: int) -> bool:
    """Return whether the first and the last record have their `stored` labels. A transform may have changed them.

    Two records are enough, because stored labels only decide the partition and the weights of nodes. Training reads its
    labels together with the inputs.
    """
    first_and_last = [0, n_records - 1]
    read_labels = as_labels([read_record(place)[1] for place in first_and_last])
    if read_labels.dtype != stored.dtype:
        return False
    return np.array_equal(np.asarray(stored[first_and_last]), np.asarray(read_labels))


def _is_too_large(record: Inputs, count: int) -> bool:
    """Return whether `count` inputs of the size of `record` would take more than the allowed share of the memory."""
    bytes_per_record = sum(part.nbytes for part in tree_leaves(record))
    return count * bytes_per_record > SHARE * memory()


def _is_bytes(values: Any) -> bool:
    return str(getattr(values, "dtype", "")).endswith("uint8")


def _notes_on_bytes(inputs: Any) -> tuple[str, ...]:
    parts = inputs.values() if isinstance(inputs, Mapping) else [inputs]
    return (BYTES_NOTE,) if any(map(_is_bytes, parts)) else ()
