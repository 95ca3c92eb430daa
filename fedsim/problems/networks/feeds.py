"""Batches of records on a device. Inputs and labels always come from the same reading."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils._pytree import tree_map
from torch.utils.data import default_collate

from fedsim.data.batches import Batches, Originals, label_in
from fedsim.data.table import IGNORED, Data
from fedsim.errors import RunError
from fedsim.problems.networks.losses import FAILURES

Collate = Callable[[list[Any]], Any]


class Feed(ABC):
    """The batches of one table of records.

    Attributes:
        inputs: all inputs `[N, ...]` if they are one tensor in memory, and otherwise None.
        labels: the labels `[N, ...]` that are known beforehand.
    """

    inputs: torch.Tensor | None = None
    labels: torch.Tensor

    @abstractmethod
    def __call__(self, places: torch.Tensor) -> tuple[Any, Any]:
        """Return the inputs and the labels of the records with these numbers."""


class LabelForm(NamedTuple):
    """The conversion of the labels of a table to those that a loss gets.

    Attributes:
        ignored: the label that the loss ignores.
        are_numbers: whether classes count as real numbers.
        has_axis: whether they are a column `[m, 1]`.
        values: the label of each class, or None for its number.
    """

    ignored: int = IGNORED
    are_numbers: bool = False
    has_axis: bool = False
    values: NDArray[Any] | None = None


class Converted(Feed):
    """Records as tensors. Real numbers get the type `dtype` of the model. A text predicts its next characters."""

    def __init__(self, data: Data, form: LabelForm, dtype: torch.dtype, device: torch.device) -> None:
        self._data = data
        self._dtype = dtype
        self._device = device
        if data.vocabulary:
            # In a text, the label of each character is the next character.
            characters = torch.as_tensor(data.features).to(device, torch.int64)
            self.inputs = characters[:, :-1].contiguous()
            self.labels = characters[:, 1:].contiguous()
            return
        self.labels = self._convert_labels(form)
        # `Batches` are read on demand, so for them `inputs` keeps its default from `Feed`, which is None.
        if not isinstance(data.features, Batches):
            self.inputs = self._convert_inputs(torch.as_tensor(data.features))

    def _convert_labels(self, form: LabelForm) -> torch.Tensor:
        """Return the labels of all records on the device, with the values, type and shape that `form` asks for."""
        data = self._data
        if form.values is not None:
            # The data store class numbers. Class k gets the label `form.values[k]`.
            labels = torch.as_tensor(form.values[data.labels])
        else:
            # The data may store a label that the loss ignores, such as -100, as an extra class. Undo this.
            labels = _with_ignored_label_restored(data, form.ignored)
        treats_classes_as_reals = form.are_numbers  # as the loss `mean_square` does
        needs_floats = data.task == "regression" or treats_classes_as_reals or labels.is_floating_point()
        labels = labels.to(self._device, self._dtype if needs_floats else torch.int64)
        return labels[:, None] if form.has_axis else labels

    def __call__(self, places: torch.Tensor) -> tuple[Any, torch.Tensor]:
        """Return the inputs and labels of the records with these numbers, in the model's types on its device."""
        if self.inputs is not None:
            return self.inputs[places], self.labels[places]
        # The records are not in memory, so read them now. `fresh_labels` is None unless the labels may differ between
        # readings.
        records: Any = self._data.features
        inputs, fresh_labels = records.fetch(places.numpy(force=True))
        if isinstance(inputs, dict):
            converted = {name: self._convert_inputs(values) for name, values in inputs.items()}
        else:
            converted = self._convert_inputs(inputs)
        if fresh_labels is None:
            return converted, self.labels[places]
        return converted, self._convert_fresh_labels(fresh_labels)

    def _convert_inputs(self, inputs: torch.Tensor) -> torch.Tensor:
        """Move inputs to the device. Real and complex numbers get the model's precision, and integers int64."""
        if inputs.is_floating_point():
            return inputs.to(self._device, self._dtype)
        if inputs.is_complex():
            return inputs.to(self._device, self._dtype.to_complex())
        return inputs.to(self._device, torch.bool if inputs.dtype == torch.bool else torch.int64)

    def _convert_fresh_labels(self, labels: Any) -> torch.Tensor:
        """Convert freshly read labels to the type, device and shape of `self.labels`, or raise a RunError."""
        known = self.labels
        # Labels that are names arrive as a NumPy array, and get the numbers of their classes.
        if isinstance(labels, np.ndarray):
            labels = torch.tensor(list(map(self._data.class_names.index, labels.tolist())))
        would_lose_fractions = labels.is_floating_point() and not known.is_floating_point()
        if would_lose_fractions or labels[0].numel() != known[0].numel():
            raise RunError("data: the labels of the Dataset have changed their type or shape. Use step")
        return labels.to(known).reshape(len(labels), *known.shape[1:])


def _with_ignored_label_restored(data: Data, ignored: int) -> torch.Tensor:
    """Return the labels of all records, with `ignored` in place of the class that stands for it.

    The data store a negative label that the loss ignores, such as -100, as an extra last class, because partitions need
    class numbers from 0.
    """
    labels = torch.as_tensor(data.labels)
    if not data.classes or data.classes[-1] != str(ignored):
        return labels
    last_class = len(data.classes) - 1
    return labels.masked_fill(labels == last_class, ignored)


class AsGiven(Feed):
    """The batches that a DataLoader would give to a custom step. The records are of one of two kinds:

    - `Originals` are the user's own objects, such as the items of a Dataset. They stay as they are.
    - Records from a data file or a pandas frame become pairs of tensors, `(input, label)`.
    """

    def __init__(self, data: Data, collate: Collate | None, dtype: torch.dtype, device: torch.device) -> None:
        """Prepare batches of `data` for a custom training step. `collate` makes a batch from a list of records."""
        self._records = data.features
        self._collate = collate
        self._device = device
        # These zeros are only placeholders, which every `Feed` needs. A custom step finds the real labels in its batch.
        self.labels = torch.zeros(len(data), dtype=torch.int64, device=device)
        if isinstance(self._records, Originals):
            return  # The user's own objects need no conversion, and never use `_converted`.

        # Records from a file or a frame become tensors. A custom `collate` gets them on the CPU, as in a DataLoader.
        conversion_device = device if collate is None else torch.device("cpu")
        labels_as_given = LabelForm(has_axis=data.has_label_axis, values=data.label_values)
        self._converted = Converted(data, labels_as_given, dtype, conversion_device)

    def __call__(self, places: torch.Tensor) -> tuple[Any, Any]:
        """Return a batch on the device, and its labels, or None if they cannot be found.

        The separate labels only serve custom local losses.
        """
        records = self._records
        if not isinstance(records, Originals):
            return self._batch_of_pairs(places)
        batch = self._to_device(self._collated(records, places))
        if callable(records.label):  # such a function needs single records
            return batch, None
        try:
            return batch, label_in(batch, records.label)
        except FAILURES:
            return batch, None

    def _collated(self, records: Originals, record_numbers: torch.Tensor) -> Any:
        """Return the batch that a DataLoader would make of the user's records with these numbers."""
        numbers = record_numbers.numpy(force=True)
        if self._collate is not None:
            return self._collate(records.fetch(numbers))
        # Records that are rows of arrays have a function that makes the same batch faster. For others, it is None.
        stack_rows = records.stacked
        if stack_rows is not None:
            indices_in_users_arrays = records.places[numbers]
            return stack_rows(indices_in_users_arrays)
        return default_collate(records.fetch(numbers))

    def _batch_of_pairs(self, record_numbers: torch.Tensor) -> tuple[Any, Any]:
        """Return the batch that a custom step gets, and separately the labels that it contains.

        By default the batch is `[inputs, labels]`. A custom `collate` makes it from one `(input, label)` per record.
        """
        if self._collate is None:
            inputs, labels = self._converted(record_numbers)
            batch = [inputs, labels]
            return batch, labels
        inputs_and_labels = self._converted(record_numbers.cpu())
        # Record k consists of entry k of every tensor.
        records = [tree_map(itemgetter(k), inputs_and_labels) for k in range(len(record_numbers))]
        batch = self._to_device(self._collate(records))
        return batch, label_in(batch, label=None)  # None: look for the labels in the usual places

    def _to_device(self, value: Any) -> Any:
        """Return a batch on the device. Graphs, packed sequences and outputs of tokenizers move themselves."""
        if self._device.type == "cpu":
            return value
        if callable(getattr(value, "to", None)):
            return value.to(self._device)
        if isinstance(value, Mapping):
            return {key: self._to_device(part) for key, part in value.items()}
        if isinstance(value, list | tuple):
            from_items = getattr(value, "_make", type(value))  # A named tuple needs `_make` to take an iterable.
            return from_items(map(self._to_device, value))
        return value
