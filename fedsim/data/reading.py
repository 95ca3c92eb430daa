"""Reads arrays and Datasets as pairs of inputs and labels, and keeps them in memory if they provably never change."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import replace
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


def pairs_of(given: Any, split_name: str, keys: Keys) -> Pairs:
    """Return the records of a pair of arrays or of a Dataset. `keys` picks inputs and labels from dictionaries."""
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


def is_pair(data: Any) -> bool:
    """Return whether data are a pair of all inputs and all labels, and not a list of two records."""
    if not isinstance(data, tuple | list) or len(data) != 2:
        return False
    inputs, labels = data
    may_be_inputs = isinstance(inputs, Mapping) or hasattr(inputs, "shape")
    return may_be_inputs and (isinstance(labels, list | tuple) or bool(np.ndim(labels)))


def refuse_other_than_dataset(given: Any, split_name: str) -> None:
    """Raise an InputError for objects whose records cannot be read by number."""
    if isinstance(given, type):
        raise InputError(f"{split_name}: got the class {given.__name__}. Give an object: {given.__name__}(...)")
    is_stream = isinstance(given, torch.utils.data.IterableDataset)
    has_records = hasattr(given, "__getitem__") and isinstance(given, Sized)
    if has_records and not (is_stream or isinstance(given, Mapping | str)):
        return
    hint = ""
    if isinstance(given, Mapping):
        hint = f"; it contains {', '.join(map(repr, given))}. Pass one of them as train, and another one as test"
    elif hasattr(given, "dataset"):
        hint = "; a loader has one as its .dataset"
    elif is_stream:
        hint = "; for a stream, list(...) reads all records"
    raise InputError(
        f"{split_name}: got {type(given).__name__}. Give (inputs, labels), a pandas frame, or a Dataset "
        f"with a length{hint}"
    )


def _of_arrays(inputs: Any, labels: Any) -> Pairs:
    """Return the records of arrays of inputs and labels."""
    notes = _notes_on_bytes(inputs)
    # A memory-mapped file or an array of bytes may not fit into memory once it is converted to floats. It is then
    # converted batch by batch, whose labels are None because they are in memory.
    if (isinstance(inputs, np.memmap) or _is_bytes(inputs)) and len(inputs):
        first = as_inputs(inputs[0])
        if _is_too_large(first, len(inputs)):

            def read(places: list[int]) -> tuple[Inputs, None]:
                return as_inputs(inputs[places]), None

            return Pairs(_lazy_batches(read, len(inputs), first, why=TOO_LARGE), as_labels(labels), notes)
    return Pairs(_tensor_or_batches(as_inputs(inputs)), as_labels(labels), notes)


def _of_dataset(dataset: Any, split_name: str, keys: Keys) -> Pairs:
    """Return the records of a Dataset: in memory if they fit and never change, and else as a reader of batches."""
    count = len(dataset)
    reader = _RecordReader(dataset, split_name, keys)
    # The detector notes the Dataset's state now, before any record is read.
    detector = None if all(map(_is_constant, hugging_face.sources(dataset))) else _ChangeDetector(dataset)
    raw_first_input, _ = reader.record(0)
    first = as_inputs(raw_first_input)
    notes = _notes_on_bytes(raw_first_input)
    read = partial(reader.batch, first=first)

    # `why` tells the user why the records are read on demand. The first record may already show a reason. Otherwise,
    # reading all of them may, or reading them a second time.
    why = detector.why_records_may_change() if detector else None
    is_large = _is_too_large(first, count)
    if not why and not is_large:
        inputs, labels = read(list(range(count)))
        if detector:
            why = detector.why_records_may_change() or (UNSEEDED if _reads_differently(read, inputs, labels) else None)
        if not why:
            return Pairs(_tensor_or_batches(inputs), labels, notes)

    if why == UNSEEDED or (detector and detector.has_own_generator()):
        notes += (
            f"the records of {split_name} change without the global generators of torch, NumPy or Python, so the seed "
            "does not repeat this run. Use these generators in the Dataset",
        )

    # The partition needs all labels. For a large Dataset, its stored ones save reading the inputs.
    labels = reader.stored_labels() if is_large else None
    if labels is None:
        labels = as_labels([reader.record(place)[1] for place in range(count)])
    elif detector:
        notes += (f"{split_name} is large, so partitions use its stored labels, even if its transform changes some",)
    batches = _lazy_batches(read, count, first, why or TOO_LARGE)
    return Pairs(replace(batches, datasets=(*hugging_face.sources(dataset),)), labels, notes)


class _RecordReader:
    """Reads the records of a Dataset as pairs of input and label."""

    def __init__(self, dataset: Any, split_name: str, keys: Keys) -> None:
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

    def stored_labels(self) -> Labels | None:
        """Return the labels from an attribute or column of the Dataset, or None if it has none that fit."""
        columns = hugging_face.columns(self.dataset)
        for name in LABELS if self.keys.label is None else (self.keys.label,):
            stored = columns.get(name, getattr(self.dataset, name, None))
            if not isinstance(stored, Sized) or len(stored) != len(self.dataset):
                continue
            # A transform may change the labels. Comparing two records is enough, because stored labels only decide the
            # partition and the weights of nodes. Training reads its labels together with the inputs.
            labels = as_labels(stored)
            ends = [0, len(stored) - 1]
            read_labels = as_labels([self.record(place)[1] for place in ends])
            if read_labels.dtype == labels.dtype and np.array_equal(np.asarray(labels[ends]), np.asarray(read_labels)):
                return labels
        return None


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


def _reads_differently(read: Callable[[list[int]], Any], inputs: Inputs, labels: Labels) -> bool:
    """Read all records again, and compare them in small parts, so that they are never all in memory twice."""
    n_parts = math.ceil(len(labels) / RECORDS_PER_COMPARISON)
    first_reading = tree_leaves((inputs, labels))
    for places in np.array_split(np.arange(len(labels)), n_parts):
        for whole_array, new_values in zip(first_reading, tree_leaves(read(places.tolist())), strict=True):
            old_values = np.asarray(whole_array[places])
            if not np.array_equal(old_values, np.asarray(new_values), equal_nan=old_values.dtype.kind == "f"):
                return True
    return False


def _tensor_or_batches(inputs: Inputs) -> torch.Tensor | Batches:
    """Return the inputs of all records in a form for `Data.features`, which cannot be a dictionary of tensors."""
    if isinstance(inputs, torch.Tensor):
        return inputs
    counts = {name: len(values) for name, values in inputs.items()}
    if len(set(counts.values())) != 1:
        listed_counts = ", ".join(f"{count} of {name}" for name, count in counts.items())
        raise InputError(f"data: {listed_counts or 'no inputs'}. Give the same number of records for each input")

    def read(places: list[int]) -> tuple[Inputs, None]:
        rows = torch.tensor(places, dtype=torch.int64)
        return {name: values[rows] for name, values in inputs.items()}, None

    return _lazy_batches(read, max(counts.values()), inputs, why="it has named inputs")


def _lazy_batches(read: Callable[[list[int]], Any], count: int, first: Inputs, why: str) -> Batches:
    """Return `count` records that `read` loads on demand. `first` shows the shape or the names of a record's inputs."""
    if isinstance(first, torch.Tensor):
        return Batches(read, np.arange(count), why, tuple(first.shape))
    return Batches(read, np.arange(count), why, names=tuple(first))


def _is_too_large(record: Inputs, count: int) -> bool:
    """Return whether `count` inputs of the size of `record` would take more than the allowed share of the memory."""
    return count * sum(part.nbytes for part in tree_leaves(record)) > SHARE * memory()


def _is_bytes(values: Any) -> bool:
    return str(getattr(values, "dtype", "")).endswith("uint8")


def _notes_on_bytes(inputs: Any) -> tuple[str, ...]:
    parts = inputs.values() if isinstance(inputs, Mapping) else [inputs]
    return (BYTES_NOTE,) if any(map(_is_bytes, parts)) else ()
