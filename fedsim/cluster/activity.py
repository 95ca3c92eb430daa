"""A record of the work of every node: its computations, and the sizes and receivers of its messages.

The record has no times. `fedsim/cluster/clock.py` derives them from it and from the description of a cluster. So the
same record gives the time of a finished run on any other cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
COMPUTE, EXCHANGE, UP, DOWN, ROUND = range(5)
NO_SUM = 8  # is added to `UP` and `DOWN` in the record if the messages cannot be added on their way


class Step(NamedTuple):
    """An action that nodes perform at the same time, as int64 arrays of one length.

    `COMPUTE`: nodes `who` compute `count` gradients each, over `size` records in total. `EXCHANGE`: nodes `who` send
    `size` bytes each to the nodes `count`, all at once. `UP`, `DOWN`: nodes `who` send `size` bytes to a server, or
    receive them from it. If `count` is not empty, they compute this number of gradients before they wait for the
    result. `ROUND`: the end of a round, without arrays.

    `is_sum` is False if a server needs the separate messages, so that an all-reduce cannot replace it.
    """

    kind: int
    who: Ints
    count: Ints  # pyright: ignore
    size: Ints
    is_sum: bool = True


NOTHING = np.zeros(0, np.int64)
NO_MESSAGE = -1  # size for a node that waits for the server, or for which the server waits, without a message
MOST = 1 << 24  # numbers that a process stores


class Activity:
    """The steps of this process's nodes since the last call of `take`.

    Most arrays occur again in every round. They are stored once, and passed on once.

    `extends` means that the data are sent as a part of the last messages of this kind, which become longer.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.restart()

    def restart(self) -> None:
        """Remove all steps and arrays."""
        self._gradients, self._records = np.zeros((2, self._layout.n), np.int64)
        self._steps: list[tuple[int, int, int, int]] = []
        self._forget_arrays()

    def computed(self, nodes: Ints, gradients: int, records: Ints) -> None:
        """Add gradients (or function values) of some nodes, and the number of records that each node used for them."""
        self._gradients[nodes] += gradients
        self._records[nodes] += records

    def exchanged(self, ends: tuple[Ints, Ints], sizes: Ints, extends: bool = False) -> None:
        """Add messages between nodes. `ends` contains the senders and the receivers `[messages]`, `sizes` the bytes.

        `sizes` has the shape `[messages]`, or `[1]` if all are equal. If the same ends occur again, pass the same
        object. With `extends`, the bytes only lengthen the messages of the last exchange, so `ends` is not used.
        """
        if extends:
            self._extend_last_messages(EXCHANGE, sizes)
            return
        if ends is not self._last_ends:
            self._last_ends = ends
            self._indices_of_ends = (self._store(ends[0]), self._store(ends[1]))
        self._append_step(EXCHANGE, *self._indices_of_ends, self._store_compactly(sizes))

    def summed(
        self, up: Ints, sizes: Ints, down: Ints, size: int, extends: bool = False, behind: int = 0, is_sum: bool = True
    ) -> None:
        """Add a sum over a server: nodes `up` send `sizes` bytes, then nodes `down` receive `size` bytes each.

        They compute `behind` gradients before they wait for the result. With `extends`, the bytes only lengthen the
        messages of the last sum. `is_sum` is False if the server needs the separate messages, so that no all-reduce can
        replace it.
        """
        if extends:
            self._extend_last_messages(UP, sizes)
            self._extend_last_messages(DOWN, np.array([size]))
            return
        # The steps of a sum carry `behind` in the place of their counts.
        count = self._store(np.array([behind]) if behind else NOTHING)
        mark = 0 if is_sum else NO_SUM  # The flag is stored as an offset of the step's kind.
        self._append_step(UP + mark, self._store(up), count, self._store_compactly(sizes))
        self._append_step(DOWN + mark, self._store(down), count, self._store(np.array([size])))

    def served(self, up: Ints | None, down: Ints | None, nodes: Ints) -> None:
        """Add messages between `nodes` and a server, with a separate size for each node.

        `up` and `down` are the bytes that each node sends and receives. The size 0, or None for all, means no message.
        """
        for kind, sizes in ((UP, up), (DOWN, down)):
            if sizes is not None:
                marked = np.where(sizes > 0, sizes, NO_MESSAGE)
                marked_kind = kind + NO_SUM  # The offset says that the messages cannot be added up on their way.
                who = self._store(nodes)
                no_count = self._store(NOTHING)
                self._append_step(marked_kind, who, no_count, self._store_compactly(marked))

    def sent_up(self, nodes: Ints, sizes: Ints) -> None:
        """Add messages of some nodes to a server."""
        self._append_step(UP, self._store(nodes), self._store(NOTHING), self._store_compactly(sizes))

    def end_round(self) -> None:
        """Mark the end of a round."""
        nothing = self._store(NOTHING)
        self._append_step(ROUND, nothing, nothing, nothing)

    def forget_round(self) -> None:
        """Remove all steps after the last end of a round."""
        self._gradients[:] = 0
        self._records[:] = 0
        while self._steps and self._steps[-1][0] != ROUND:
            self._steps.pop()

    def take(self) -> Ints:
        """Return the steps since the last call, packed into one array for `Reader`.

        It has a header, four numbers for each step, the lengths of the new arrays, and their values. Steps refer to
        arrays by index, and each array is sent only once. `has_restarted` tells the reader to drop its earlier arrays.
        That happens after the stored arrays have exceeded `MOST` numbers.
        """
        self._record_computations()
        has_restarted = self._n_taken_arrays == 0
        new_arrays = self._arrays[self._n_taken_arrays :]
        self._n_taken_arrays = len(self._arrays)
        step_numbers = np.array(self._steps, np.int64).reshape(-1)
        self._steps = []
        lengths = np.array([len(array) for array in new_arrays], np.int64)
        if sum(map(len, self._arrays)) > MOST:
            self._forget_arrays()
        header = np.array([len(step_numbers), len(new_arrays), has_restarted], np.int64)
        return np.concatenate([header, step_numbers, lengths, *new_arrays])

    def _forget_arrays(self) -> None:
        """Empty the store of arrays, to which the steps refer by index."""
        self._arrays: list[Ints] = []
        self._index_by_content: dict[bytes, int] = {}
        self._last_ends: tuple[Ints, Ints] | None = None
        # Where the senders and the receivers of the last exchange are in `_arrays`.
        self._indices_of_ends = 0, 0
        self._n_taken_arrays = 0

    @property
    def is_long(self) -> bool:
        """Whether the record is long enough to be taken. The answer is the same on all ranks."""
        return len(self._steps) * self._layout.n > MOST

    def _append_step(self, kind: int, who: int, count: int, size: int) -> None:
        self._record_computations()
        self._steps.append((kind, who, count, size))

    def _extend_last_messages(self, kind: int, sizes: Ints) -> None:
        """Add `sizes` bytes to the lengths of the last messages of a kind.

        A stored step is its kind, possibly with the offset `NO_SUM` as a flag, and three indices into `_arrays`.
        """
        last = max(index for index, (marked_kind, *_) in enumerate(self._steps) if marked_kind % NO_SUM == kind)
        marked_kind, who_index, count_index, size_index = self._steps[last]
        # Storing reduces equal sizes to one number, which broadcasts to any number of messages.
        added_sizes = self._arrays[self._store_compactly(sizes)]
        longer = self._arrays[size_index] + added_sizes
        self._steps[last] = (marked_kind, who_index, count_index, self._store_compactly(longer))

    def _record_computations(self) -> None:
        """Record the computations since the last request. Every rank does this, even without any computation."""
        nodes = np.flatnonzero(self._gradients)
        gradients = self._gradients[nodes]
        records = self._records[nodes]
        self._steps.append(
            (COMPUTE, self._store(nodes), self._store_compactly(gradients), self._store_compactly(records))
        )
        self._gradients[nodes] = 0
        self._records[nodes] = 0

    def _store_compactly(self, array: Ints) -> int:
        """Store an array. If all its numbers are equal, store only one of them."""
        return self._store(array[:1] if len(array) > 1 and (array == array[0]).all() else array)

    def _store(self, array: Ints) -> int:
        """Return the index of an array among the stored ones. Steps repeat, so equal arrays are stored once."""
        key = np.asarray(array, np.int64).tobytes()
        if key not in self._index_by_content:
            self._index_by_content[key] = len(self._arrays)
            self._arrays.append(np.frombuffer(key, np.int64))
        return self._index_by_content[key]


class Reader:
    """Combines the data of all processes of a job."""

    def __init__(self) -> None:
        self._arrays: list[list[Ints]] = []

    def read(self, parts: Sequence[Ints]) -> Iterator[Step]:
        """Yield the steps of all nodes. `parts` contains the result of `Activity.take` on every rank."""
        # A resumed run may have another number of ranks, which start with new arrays.
        if len(parts) != len(self._arrays):
            self._arrays = [[] for _ in parts]
        by_rank = [self._unpacked(arrays, part) for arrays, part in zip(self._arrays, parts, strict=True)]
        for step_of_ranks in zip(*by_rank, strict=True):
            yield self._joined(step_of_ranks)

    def _joined(self, step_of_ranks: Sequence[list[int]]) -> Step:
        """Join the parts that all ranks have recorded of one step.

        Each rank gives the kind, and three indices into its own arrays. `NOTHING` is the empty array, for steps without
        counts or sizes.
        """
        nodes = []
        counts = []
        sizes = []
        for arrays, (_, who_index, count_index, size_index) in zip(self._arrays, step_of_ranks, strict=True):
            length = len(arrays[who_index])
            nodes.append(arrays[who_index])
            # Counts and sizes may be one number for all nodes.
            counts.append(np.broadcast_to(arrays[count_index], length) if len(arrays[count_index]) else NOTHING)
            sizes.append(np.broadcast_to(arrays[size_index], length) if len(arrays[size_index]) else NOTHING)
        marked_kind, *_ = step_of_ranks[0]  # `NO_SUM` is added to the kind of a step that is no part of a sum.
        kind = marked_kind % NO_SUM
        return Step(
            kind, np.concatenate(nodes), np.concatenate(counts), np.concatenate(sizes), is_sum=marked_kind < NO_SUM
        )

    @staticmethod
    def _unpacked(arrays: list[Ints], part: Ints) -> list[list[int]]:
        """Store the new arrays of a rank, and return its steps. See `Activity.take` for the layout of `part`."""
        n_step_numbers, n_new_arrays, has_restarted = part[:3].tolist()
        if has_restarted:
            arrays.clear()
        steps, lengths, values = np.split(part[3:], [n_step_numbers, n_step_numbers + n_new_arrays])
        if n_new_arrays:
            arrays += np.split(values, np.cumsum(lengths)[:-1])
        # A step is its kind, and the indices of three arrays.
        return steps.reshape(-1, 4).tolist()
