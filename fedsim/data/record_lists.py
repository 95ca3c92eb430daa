"""The record numbers of every node in one array. A list of a million arrays would be slow to create and to check."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

Parts = Sequence[NDArray[np.int64]]


class RecordLists(Sequence[NDArray[np.int64]]):
    """The record numbers of each node, an int64 array for each one.

    Attributes:
        records: record numbers of all nodes, one node after another.
        ends: int64 `[n + 1]`; node i has the entries `ends[i]` to `ends[i + 1]` of `records`.
    """

    def __init__(self, records: NDArray[np.integer[Any]], sizes: NDArray[np.integer[Any]]) -> None:
        self.records = records.astype(np.int64, copy=False)
        self.ends = np.zeros(len(sizes) + 1, np.int64)
        np.cumsum(sizes, out=self.ends[1:])

    @classmethod
    def of(cls, parts: Iterable[NDArray[np.integer[Any]]]) -> RecordLists:
        """Return these lists in one array."""
        if isinstance(parts, cls):
            return parts
        # A custom partition may be a generator.
        lists = list(parts)
        sizes = np.fromiter(map(len, lists), np.int64, len(lists))
        return cls(np.concatenate(lists) if lists else np.empty(0, np.int64), sizes)

    @classmethod
    def evenly(cls, records: NDArray[np.integer[Any]], n: int) -> RecordLists:
        """Return the records in `n` parts of equal size, up to one record. The first parts are the larger ones."""
        smaller_size, n_larger_parts = divmod(len(records), n)
        return cls(records, sizes=smaller_size + (np.arange(n) < n_larger_parts))

    @property
    def sizes(self) -> NDArray[np.int64]:
        """Number of records of each node, `[n]`."""
        return np.diff(self.ends)

    @property
    def all_sizes(self) -> NDArray[np.int64]:
        """The same, including the records that other ranks have."""
        return self.sizes

    @property
    def owners(self) -> NDArray[np.int64]:
        """The node of each entry of `records`."""
        return np.repeat(np.arange(len(self)), self.sizes)

    def ascending(self) -> RecordLists:
        """Return the lists with the records of each node in ascending order."""
        if self._are_sorted():
            return self
        by_node_then_record = np.lexsort((self.records, self.owners))
        return RecordLists(self.records[by_node_then_record], self.sizes)

    def _are_sorted(self) -> bool:
        """Return whether each node's list ascends: in the joined array, numbers only drop where a new list starts."""
        # These are the positions in `records` whose number is smaller than the one before it.
        drops = np.flatnonzero(self.records[1:] < self.records[:-1]) + 1
        is_list_start = np.zeros(len(self.records) + 1, bool)
        is_list_start[self.ends] = True  # Where one list ends, the next one starts.
        return bool(is_list_start[drops].all())

    def __len__(self) -> int:
        return len(self.ends) - 1

    @overload
    def __getitem__(self, node: int) -> NDArray[np.int64]: ...
    @overload
    def __getitem__(self, node: slice) -> list[NDArray[np.int64]]: ...
    def __getitem__(self, node: int | slice) -> NDArray[np.int64] | list[NDArray[np.int64]]:
        if isinstance(node, slice):
            return [self[one] for one in range(*node.indices(len(self)))]
        place = range(len(self))[node]  # This handles negative numbers, and raises IndexError like a list.
        # `ends` begins with 0, so each list starts at the end of the previous one.
        start = self.ends[place]
        stop = self.ends[place + 1]
        return self.records[start:stop]
