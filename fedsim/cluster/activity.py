"""A record of the work of every node: its computations, and the sizes and receivers of its messages.

The record has no times. `fedsim/cluster/clock.py` derives them from it and from the description of a cluster. So the
same record gives the time of a finished run on any other cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
COMPUTE, EXCHANGE, UP, DOWN, ROUND, REST_OF_UP = range(6)
NO_SUM = 8  # is added to `UP` and `DOWN` in the record if the messages cannot be added on their way


class Step(NamedTuple):
    """An action that nodes perform at the same time, as int64 arrays of one length.

    The `kind` decides what the arrays mean:

    - `COMPUTE`: `nodes` compute `count` gradients each, over `size` records in total.
    - `EXCHANGE`: `nodes` send `size` bytes each to the nodes `count`, all at once.
    - `UP`, `DOWN`: `nodes` send `size` bytes to a server, or receive them from it. If `count` is not empty, they
      compute this number of gradients before they wait for the result.
    - `REST_OF_UP`: the last messages of `nodes` to the server, which have met its deadline, are `size` bytes longer.
    - `ROUND`: the end of a round. The arrays are empty.

    `is_sum` is False if a server needs the separate messages, so that an all-reduce cannot replace it.
    """

    kind: int
    nodes: Ints
    count: Ints  # pyright: ignore
    size: Ints
    is_sum: bool = True

    @property
    def receivers(self) -> Ints:
        """The receiver of each message of an `EXCHANGE`, which is stored in `count`."""
        return self.count

    @property
    def overlaps_computation(self) -> bool:
        """Whether these are messages to or from a server, during which the nodes compute `count` gradients."""
        return self.kind in (UP, DOWN) and len(self.count) > 0


NOTHING = np.zeros(0, np.int64)
NO_MESSAGE = -1  # size for a node that waits for the server, or for which the server waits, without a message
MAX_STORED_NUMBERS = 1 << 24  # numbers that a process stores
_HEADER_LENGTH = 3  # numbers in the header that `Activity.take` writes
_SMALL_STEP = 1 << 10  # nodes or messages of a step that a `Reader` keeps
_MOST_SMALL_STEPS = 32


def _encoded_kind(kind: int, is_sum: bool) -> int:
    """Return the kind of a step and its flag `is_sum` as the one number that the record stores."""
    return kind if is_sum else kind + NO_SUM


def _decoded_kind(code: int) -> tuple[int, bool]:
    """Return `(kind, is_sum)` of a step from the number that `_encoded_kind` gave."""
    return code % NO_SUM, code < NO_SUM


class Activity:
    """The steps of this process's nodes since the last call of `take`.

    Most arrays occur again in every round. They are stored once, and passed on once. So a step is stored as four
    numbers: its kind, and the indices of its arrays `nodes`, `count` and `size` (see `Step`).

    `extends` means that the data are sent as a part of the last messages of this kind, which become longer.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.restart()

    def restart(self) -> None:
        """Remove all steps and arrays."""
        # These count each node's gradients and their training samples, until the counts are stored as a step.
        self._gradients, self._records = np.zeros((2, self._layout.n), np.int64)
        self._has_computed = False  # whether these counts may be above 0
        self._steps: list[tuple[int, int, int, int]] = []
        # True if `summed` has recorded an empty step in place of its last uploads.
        self._has_upload_placeholder = False
        self._forget_arrays()

    def computed(self, nodes: Ints, gradients: int, records: Ints) -> None:
        """Add gradients (or function values) of some nodes, and the number of records that each node used for them."""
        self._gradients[nodes] += gradients
        self._records[nodes] += records
        self._has_computed = True

    def exchanged(self, ends: tuple[Ints, Ints], sizes: Ints, extends: bool = False) -> None:
        """Record messages between nodes. `ends` is `(senders, receivers)`, each `[messages]`.

        `sizes` has the bytes, `[messages]`, or `[1]` if all are equal. With `extends`, there are no new messages: the
        bytes are added to those of the last exchange.
        """
        if extends:
            self._extend_last_messages(EXCHANGE, sizes)
            return
        senders_index, receivers_index = self._store_ends(ends)
        sizes_index = self._store_compactly(sizes)
        # A step of the kind `EXCHANGE` has the senders in its field `nodes`, and the receivers in its field `count`.
        self._append_step(EXCHANGE, senders_index, receivers_index, sizes_index)

    def summed(
        self,
        up: Ints,
        sizes: Ints,
        down: Ints,
        size: int,
        extends: bool = False,
        behind: int = 0,
        is_sum: bool = True,
        are_uploads_taken: bool = False,
    ) -> None:
        """Record an aggregation at a server, as an upload step and a download step.

        Args:
            up: the nodes that upload.
            sizes: the bytes of each upload.
            down: the nodes that download the result.
            size: the bytes of the result.
            extends: whether the bytes only lengthen the messages of the last aggregation.
            behind: the number of gradients that nodes compute before they wait for the result.
            is_sum: False if the server needs the separate messages, so that no all-reduce can replace it.
            are_uploads_taken: whether these uploads have already been recorded and reported to rank 0.
        """
        if extends:
            self._extend_last_uploads(up, sizes)
            self._extend_last_messages(DOWN, np.array([size]))
            return
        behind_index = self._store_gradients_during_messages(behind)

        upload_kind = _encoded_kind(UP, is_sum)
        self._has_upload_placeholder = are_uploads_taken
        if are_uploads_taken:
            # The uploads must not count twice, so an empty step holds their place.
            nothing = self._store(NOTHING)
            self._append_step(upload_kind, nothing, behind_index, nothing)
        else:
            self._append_step(upload_kind, self._store(up), behind_index, self._store_compactly(sizes))

        download_kind = _encoded_kind(DOWN, is_sum)
        self._append_step(download_kind, self._store(down), behind_index, self._store(np.array([size])))

    def served(self, up: Ints | None, down: Ints | None, nodes: Ints) -> None:
        """Add messages between `nodes` and a server, with a separate size for each node.

        `up` and `down` are the bytes that each node sends and receives. A node with 0 bytes has no message. If `up` or
        `down` is None, no step is added for that direction.
        """
        for kind, sizes in ((UP, up), (DOWN, down)):
            if sizes is not None:
                nodes_index = self._store(nodes)
                count_index = self._store(NOTHING)  # The nodes compute no gradients during these messages.
                sizes_index = self._store_compactly(np.where(sizes > 0, sizes, NO_MESSAGE))
                self._append_step(_encoded_kind(kind, is_sum=False), nodes_index, count_index, sizes_index)

    def sent_up(self, nodes: Ints, sizes: Ints) -> None:
        """Add messages of some nodes to a server."""
        self._append_step(UP, self._store(nodes), self._store(NOTHING), self._store_compactly(sizes))

    def end_round(self) -> None:
        """Mark the end of a round."""
        nothing = self._store(NOTHING)
        self._append_step(ROUND, nothing, nothing, nothing)

    def forget_round(self) -> None:
        """Discard all work that has been recorded since the last end of a round."""
        # The latest computations are not yet a step. They are only in these two counters.
        self._gradients[:] = 0
        self._records[:] = 0
        while self._steps and self._steps[-1][0] != ROUND:
            self._steps.pop()

    def take(self) -> Ints:
        """Remove the recorded steps, and return them packed into one array for the `Reader` on rank 0.

        Its parts are `header | steps | lengths of the new arrays | values of the new arrays`. An array is new if no
        earlier call has returned it. The reader keeps the earlier ones, because steps refer to arrays by index.
        """
        self._record_computations()
        # The indices start at 0 again after `_forget_arrays`, so the reader must then drop its arrays too.
        starts_afresh = self._n_taken_arrays == 0
        new_arrays = self._arrays[self._n_taken_arrays :]
        flat_steps = np.array(self._steps, np.int64).reshape(-1)
        lengths = np.array([len(array) for array in new_arrays], np.int64)
        header = np.array([len(flat_steps), len(new_arrays), starts_afresh], np.int64)
        self._mark_as_taken()
        return np.concatenate([header, flat_steps, lengths, *new_arrays])

    def _mark_as_taken(self) -> None:
        """Drop the steps that `take` has packed for rank 0, and note that rank 0 gets all arrays stored so far.

        The arrays stay, so that later steps can refer to them by index, unless they take too much memory.
        """
        self._steps = []
        self._n_taken_arrays = len(self._arrays)
        if sum(map(len, self._arrays)) > MAX_STORED_NUMBERS:
            self._forget_arrays()

    def _forget_arrays(self) -> None:
        """Empty the store of arrays, to which the steps refer by index."""
        self._arrays: list[Ints] = []
        self._index_by_content: dict[bytes, int] = {}
        # `_store_ends` caches the two arrays of the last exchange, and their indices in `_arrays`.
        self._last_senders_and_receivers: tuple[Ints, Ints] | None = None
        self._indices_of_senders_and_receivers = 0, 0
        self._n_taken_arrays = 0  # how many of the first arrays `take` has already passed on to rank 0

    @property
    def is_empty(self) -> bool:
        """Whether this rank's nodes have done nothing since the last call of `take`."""
        return not self._steps and not self._has_computed

    @property
    def is_long(self) -> bool:
        """Whether the steps may take so much memory that `take` should be called.

        The estimate of n numbers for each step is the same on all ranks, so they all call it at the same time.
        """
        return len(self._steps) * self._layout.n > MAX_STORED_NUMBERS

    def _append_step(self, encoded_kind: int, nodes_index: int, count_index: int, size_index: int) -> None:
        """Append the computations since the last step, and then a step whose arrays are stored at these indices."""
        self._record_computations()
        self._steps.append((encoded_kind, nodes_index, count_index, size_index))

    def _extend_last_uploads(self, nodes: Ints, sizes: Ints) -> None:
        """Add `sizes` bytes to the last messages of these nodes to the server."""
        if not self._has_upload_placeholder:
            self._extend_last_messages(UP, sizes)
            return
        # The messages have already been reported to rank 0, and only an empty `UP` step holds their place here.
        # Replace it by a `REST_OF_UP` step, which tells rank 0 to lengthen them.
        nodes_index = self._store(nodes)
        count_index = self._store(NOTHING)  # The nodes compute no gradients during these messages.
        size_index = self._store_compactly(sizes)
        self._steps[self._index_of_last_step(UP)] = (REST_OF_UP, nodes_index, count_index, size_index)

    def _extend_last_messages(self, kind: int, sizes: Ints) -> None:
        """Add `sizes` bytes to the messages of the last step of a kind."""
        last_step = self._index_of_last_step(kind)
        encoded_kind, nodes_index, count_index, size_index = self._steps[last_step]
        # The stored form of equal sizes is a single number, so each of these two arrays is `[messages]` or `[1]`.
        added_index = self._store_compactly(sizes)
        total_sizes = self._arrays[size_index] + self._arrays[added_index]
        self._steps[last_step] = (encoded_kind, nodes_index, count_index, self._store_compactly(total_sizes))

    def _index_of_last_step(self, kind: int) -> int:
        """Return the position of the last recorded step of a kind, whether or not it is part of a sum."""
        for index in reversed(range(len(self._steps))):
            step_kind, _is_sum = _decoded_kind(self._steps[index][0])
            if step_kind == kind:
                return index
        raise ValueError(f"no step of the kind {kind} is recorded")

    def _record_computations(self) -> None:
        """Append a `COMPUTE` step with the gradients since the last step, and reset their counters.

        The step is appended even if it is empty, because the `Reader` needs the same sequence of steps from all ranks.
        """
        if not self._has_computed:
            nothing = self._store(NOTHING)
            self._steps.append((COMPUTE, nothing, nothing, nothing))
            return
        self._has_computed = False
        [nodes] = self._gradients.nonzero()
        n_gradients = self._gradients[nodes]
        n_samples = self._records[nodes]
        nodes_index = self._store(nodes)
        n_gradients_index = self._store_compactly(n_gradients)
        n_samples_index = self._store_compactly(n_samples)
        self._steps.append((COMPUTE, nodes_index, n_gradients_index, n_samples_index))
        self._gradients[nodes] = 0
        self._records[nodes] = 0

    def _store_ends(self, ends: tuple[Ints, Ints]) -> tuple[int, int]:
        """Store the senders and the receivers of an exchange, and return the indices of both arrays."""
        # `_store` reads the whole array. That is not necessary if the caller passes the same object as last time.
        if ends is not self._last_senders_and_receivers:
            senders, receivers = ends
            self._last_senders_and_receivers = ends
            self._indices_of_senders_and_receivers = (self._store(senders), self._store(receivers))
        return self._indices_of_senders_and_receivers

    def _store_gradients_during_messages(self, n_gradients: int) -> int:
        """Store the `count` of an `UP` or `DOWN` step, and return its index. The array is empty without gradients."""
        return self._store(np.array([n_gradients]) if n_gradients else NOTHING)

    def _store_compactly(self, array: Ints) -> int:
        """Store an array. If all its numbers are equal, store only one of them."""
        return self._store(array[:1] if len(array) > 1 and not np.count_nonzero(array != array[0]) else array)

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
        self._arrays_by_rank: list[list[Ints]] = []
        self._small_steps: dict[tuple[int, ...], Step] = {}  # Most steps repeat in every round.

    def read(self, parts: Sequence[Ints]) -> Iterator[Step]:
        """Yield the steps of all nodes. `parts` contains the result of `Activity.take` on every rank."""
        # A resumed run may have another number of ranks, which send all their arrays again.
        if len(parts) != len(self._arrays_by_rank):
            self._arrays_by_rank = [[] for _ in parts]
        steps_by_rank = [self._read_report(rank, part) for rank, part in enumerate(parts)]
        for step_of_ranks in zip(*steps_by_rank, strict=True):
            key = tuple(chain.from_iterable(step_of_ranks))
            step = self._small_steps.get(key) or self._joined(step_of_ranks)
            if len(step.nodes) <= _SMALL_STEP and len(self._small_steps) < _MOST_SMALL_STEPS:
                self._small_steps[key] = step
            yield step

    def _joined(self, part_by_rank: Sequence[list[int]]) -> Step:
        """Return one `Step` of all nodes, by concatenating the parts that the ranks have reported of it.

        A part is `[encoded_kind, nodes_index, count_index, size_index]`. The first number encodes the step's `kind` and
        `is_sum`. The indices locate its other three fields among the arrays of that rank.
        """
        nodes = []
        counts = []
        sizes = []
        for arrays, (_, nodes_index, count_index, size_index) in zip(self._arrays_by_rank, part_by_rank, strict=True):
            n_nodes = len(arrays[nodes_index])
            nodes.append(arrays[nodes_index])
            # A rank sends a single number if all its nodes have the same. `_expanded` repeats it for each node.
            counts.append(_expanded(arrays[count_index], n_nodes))
            sizes.append(_expanded(arrays[size_index], n_nodes))
        encoded_kind, *_ = part_by_rank[0]  # All ranks have the same kind.
        kind, is_sum = _decoded_kind(encoded_kind)
        return Step(kind, np.concatenate(nodes), np.concatenate(counts), np.concatenate(sizes), is_sum=is_sum)

    def _read_report(self, rank: int, report: Ints) -> list[list[int]]:
        """Keep the new arrays of a rank's report, and return its steps, which refer to arrays by index.

        A report is `header | steps | lengths of the new arrays | values of the new arrays`, from `Activity.take`.
        """
        flat_steps_length, n_new_arrays, starts_afresh = report[:_HEADER_LENGTH].tolist()
        lengths_start = _HEADER_LENGTH + flat_steps_length
        values_start = lengths_start + n_new_arrays
        flat_steps = report[_HEADER_LENGTH:lengths_start]
        lengths = report[lengths_start:values_start]
        values = report[values_start:]
        if starts_afresh:
            self._arrays_by_rank[rank].clear()
            self._small_steps.clear()
        if n_new_arrays:
            self._arrays_by_rank[rank].extend(np.split(values, np.cumsum(lengths)[:-1]))
        # A step is its kind, and the indices of three arrays.
        return flat_steps.reshape(-1, 4).tolist()


def _expanded(compact: Ints, n_nodes: int) -> Ints:
    """Return one number for each node, from an array that may have a single number for all. An empty one stays so."""
    return np.broadcast_to(compact, n_nodes) if len(compact) else NOTHING
