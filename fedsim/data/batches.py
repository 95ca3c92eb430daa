"""Records that are no array in memory. fedsim reads them when a batch needs them, as a DataLoader does."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

LABELS = ("label", "labels", "y", "target", "targets", "fine_label")  # usual keys of the label in a record
Label = str | Callable[[Any], Any] | None


@dataclass(frozen=True)
class Unloaded:
    """Records that `read` returns on request. They take the place of `Data.features`.

    Attributes:
        read: function of a list of record numbers in the source.
        places: the number in the source of each record, int64 `[N]`.
        datasets: the objects that compute the records when they are read.
    """

    read: Callable[[list[int]], Any]
    places: NDArray[np.int64]
    datasets: tuple[Any, ...] = field(default=(), kw_only=True)

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, records: NDArray[np.int64]) -> Self:
        """Return some of the records, without reading them."""
        return replace(self, places=self.places[records])

    def fetch(self, records: NDArray[np.int64]) -> Any:
        """Read some records."""
        return self.read(self.places[records].tolist())


@dataclass(frozen=True)
class Batches(Unloaded):
    """Converted records. `fetch` returns their inputs, and their labels of the same reading.

    The inputs are a tensor `[m, ...]`, or a dictionary of such tensors. The labels are None if they never change.

    Attributes:
        why: the reason why the records are no array, for messages.
        record_shape: the shape of the first record, if it has a single input.
        names: the names of the inputs, if there are several.
    """

    why: str
    record_shape: tuple[int, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def shape(self) -> tuple[int, ...]:
        return len(self), *self.record_shape

    def flat(self) -> Batches:
        """Return these records with one row of numbers each.

        Records with several named inputs cannot be flattened, and are returned unchanged.
        """

        def read(places: list[int]) -> Any:
            inputs, labels = self.read(places)
            return inputs.reshape(len(places), -1), labels

        if self.names:
            return self
        return replace(self, read=read, record_shape=(int(np.prod(self.record_shape)),))


@dataclass(frozen=True)
class Originals(Unloaded):
    """Records as the user's Dataset returns them. `fetch` returns a list.

    Attributes:
        label: the key or attribute that has the label of a record, or a function of the record.
        stacked: a faster way to the batch of `default_collate`, if the records are rows of arrays.
    """

    label: Label = None
    stacked: Callable[[NDArray[np.int64]], Any] | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self),)


def label_in(record: Any, label: Label) -> Any:
    """Return the label of a record or of a batch, or None if it has none.

    `label` says where to look. It is a function of the record, or the name of a key or an attribute. If it is None,
    take the second item of a pair, or try the usual names in `LABELS`, such as "label" and "y".
    """
    if callable(label):
        return label(record)
    if label is None and isinstance(record, Sequence):
        return record[1] if len(record) == 2 else None
    keys = LABELS if label is None else (label,)
    for key in keys:
        value = record.get(key) if isinstance(record, Mapping) else getattr(record, key, None)
        if value is not None:
            return value
    return None
