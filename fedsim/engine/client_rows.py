"""Memory for the data that clients store between their rounds. There may be 100,000 clients.

A state has a row for each client, but most clients may never take part. So all of them share one first row until a
round writes to theirs. The rows are stored in a large mapping. The operating system only provides memory for its
written pages. If all rows together might need more than half of the machine's memory, the mapping is an unnamed file on
disk. Checkpoints contain the written rows only (`Kept`), and digests hash one row for all others.

A round may have to be undone because it exceeds a budget. So `ClientRows` does not write the rows of the last round
into the mapping at once. It keeps them separately until somebody reads them or the next round has ended:

    store (version 7)  <-  rows of round 8, pending  <-  the state after round 8

The state before the round then still reads the old version of the store. If all clients take part in a round, their
rows are never written to a mapping, because the next round replaces them all. Large models are then stored only once.
"""

from __future__ import annotations

import math
import mmap
import os
import sys
import tempfile
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.rows import repeated
from fedsim.errors import RunError
from fedsim.files import unnamed_file
from fedsim.system.memory import memory

Ints = NDArray[np.int64]
MIN_MAPPED_BYTES = 1 << 20  # bytes below which an ordinary array is used


class Kept(NamedTuple):
    """The rows of clients as they are saved.

    Attributes:
        at: int64, ascending, numbers of the rows that were ever written.
        rows: their values, `[written, ...]`.
        others: `[1, ...]`, the row that all others share.
    """

    at: Ints
    rows: NDArray
    others: NDArray

    @classmethod
    def of_rank(cls, saved: Mapping[str, NDArray], name: str, begin: int, end: int) -> Kept:
        """Read the field `name` from a checkpoint, and keep only the rows `begin:end`, which belong to one rank.

        In the result, row numbers count from `begin`.
        """
        written_rows = saved[f"clients.{name}"]  # the row numbers of all ranks, ascending
        entries_of_rank = slice(*np.searchsorted(written_rows, [begin, end]))
        return cls(
            at=written_rows[entries_of_rank] - begin,
            rows=saved[f"state.{name}"][entries_of_rank],
            others=saved[f"others.{name}"],
        )

    def whole(self, count: int) -> NDArray:
        """Return the full array of `count` rows.

        The saved `rows` go to the indices `at`. Every remaining index gets the single default row `others`.
        """
        if len(self.at) == count:
            return self.rows
        rows = np.repeat(self.others, count, axis=0)
        rows[self.at] = self.rows
        return rows


class ClientRows:
    """One field of the state after a certain round: a row for each of this rank's nodes.

    It consists of a store and of that round's changes, which may not be in the store yet.

    Args:
        store: the rows of all clients, as of this round or the one before.
        version: the version that the store has once it contains this round's changes. They are pending while this is
            one ahead of `store.version`.
        rows: numbers of the rows that this round changed.
        latest: the new values of those rows, in the same order, with one tensor for each block of clients. The
            attribute of this name is emptied when they are stored.
    """

    def __init__(self, store: Store, version: int, rows: Ints, latest: Sequence[torch.Tensor]) -> None:
        self._store = store
        self._version = version
        self._latest_row_numbers = rows
        self.latest = latest

    @staticmethod
    def of(parts: Sequence[torch.Tensor]) -> ClientRows:
        """Wrap one variable of all clients, given as a tensor `[clients, ...]` for each block of clients."""
        n_clients = sum(map(len, parts))
        first_row = parts[0][:1]
        # A stride of 0 means that a tensor is a single row, broadcast by `expand`.
        all_share_first_row = all(part.stride(0) == 0 and torch.equal(part[:1], first_row) for part in parts)
        if n_clients == 1 or all_share_first_row:
            # The row is stored once, as the default for rows that were never written.
            return ClientRows._already_stored(Store(n_clients, _frugal_copy(first_row)))
        # A store needs an initial row, for its shape and type. Zeros will do, because the pending `parts` replace all.
        store = Store(n_clients, _frugal_copy(torch.zeros_like(first_row)))
        return ClientRows(store, version=store.version + 1, rows=np.arange(n_clients), latest=parts)

    @staticmethod
    def restored(kept: Kept, nodes: int, device: torch.device) -> ClientRows:
        """Rebuild a field from its saved rows `kept`. `nodes` is the number of rows, written or not."""
        # All rows start with the shared value `kept.others`. The rows `kept.at` then get their own values.
        store = Store(nodes, torch.from_numpy(kept.others).to(device))
        store.write(kept.at, [torch.from_numpy(kept.rows)])
        return ClientRows._already_stored(store)

    @staticmethod
    def _already_stored(store: Store) -> ClientRows:
        """Return the rows that are in `store` now. No changes are waiting to be written to it."""
        return ClientRows(store, version=store.version, rows=np.empty(0, np.int64), latest=[])

    @property
    def device(self) -> torch.device:
        return self._store.device

    def with_rows(self, rows: Ints, latest: Sequence[torch.Tensor]) -> ClientRows:
        """Return the clients' rows after the next round, which has set the rows with the numbers `rows` to `latest`.

        `latest` has a tensor for each block. It stays pending: it is only written to the store (the array of all rows)
        when needed. Until then `self` stays readable, so that the round can be undone.
        """
        replaces_all_rows = len(rows) == self._store.nodes
        if replaces_all_rows and self._store.is_in_memory:  # A store in a file is always reused.
            # No old row is needed, so the result gets a new, empty store. `self` keeps the old one.
            store = self._store.emptied()
        else:
            # The result shares the store of `self`, which must first receive the rows of the previous round.
            store = self._flush_and_get_store()
        return ClientRows(store, version=store.version + 1, rows=rows, latest=latest)

    def take(self, rows: Ints) -> torch.Tensor:
        """Return some rows `[rows, ...]`, to be read."""
        return self.by_block(rows, [slice(None)])[0]

    def by_block(self, rows: Ints, blocks: Sequence[slice]) -> list[torch.Tensor]:
        """Return the values at the row numbers `rows[block]`, for each slice in `blocks`. Do not change them."""
        if self._is_latest_pending and np.array_equal(rows, self._latest_row_numbers):
            # These are exactly the last round's results, so they need not pass through the store.
            latest_sizes = [len(part) for part in self.latest]
            wanted_sizes = [len(rows[block]) for block in blocks]
            if latest_sizes == wanted_sizes:
                return list(self.latest)
            joined = torch.cat(list(self.latest))
            return [joined[block] for block in blocks]

        store = self._flush_and_get_store()
        # Each block gets a separate array, which is freed as soon as the block has finished. Views of one common array
        # would keep all of it in memory until the last block has finished.
        return [store.take(rows[block]) for block in blocks]

    def as_saved(self) -> Kept:
        """Return the rows for a checkpoint: the indices and values of all written rows, and the default of the others.

        The arrays are valid until the next round has ended.
        """
        latest_has_all_rows = len(self._latest_row_numbers) >= self._store.nodes
        if not (self._is_latest_pending and latest_has_all_rows):
            return self._flush_and_get_store().as_saved()

        # Every row in the store is outdated. Writing the new ones there first would only copy them.
        joined = torch.cat(list(self.latest)) if len(self.latest) > 1 else self.latest[0]
        rows = joined.detach().cpu().numpy()
        ascending = np.arange(len(rows))
        if not np.array_equal(self._latest_row_numbers, ascending):
            rows = rows[np.argsort(self._latest_row_numbers)]
        return Kept(at=ascending, rows=rows, others=self._store.padded_initial_row(rows))

    def blocks(self) -> list[torch.Tensor]:
        """Return all rows in their order, without a copy. They are valid until the next round has ended."""
        if self._is_latest_pending:
            # If all clients took part in the last round, in their order, its results are already the answer.
            latest_has_all_rows_in_order = np.array_equal(self._latest_row_numbers, np.arange(self._store.nodes))
            if latest_has_all_rows_in_order:
                return list(self.latest)
        return self._flush_and_get_store().blocks()

    @property
    def row_bytes(self) -> int:
        """The size of a row in bytes. The last round's rows take precedence, because a round can change the size."""
        if self.latest and len(self.latest[0]):
            return self.latest[0][:1].nbytes
        return self._store.row_bytes

    @property
    def _is_latest_pending(self) -> bool:
        """Whether the last round's rows (`self.latest`) have yet to be written to the store."""
        return self._store.version != self._version

    def _flush_and_get_store(self) -> Store:
        """Write the last round's rows (`latest`) to the store if they are still pending, and return the store.

        The `ClientRows` of successive rounds share one store. `store.version` is the number of rounds written to it,
        and `self._version` is that number once `latest` is written.
        """
        store = self._store
        if self._is_latest_pending:
            # The store must be one round behind. If it is ahead, a later round has overwritten the rows of `self`.
            assert store.version == self._version - 1, "a state was read after a later one"
            store.write(self._latest_row_numbers, self.latest)
            store.version = self._version  # This makes `_is_latest_pending` false.
            self.latest = []  # The store has them now.
        return store


def _frugal_copy(row: torch.Tensor) -> torch.Tensor:
    """Return a copy of a tensor. If it is large and all zero, the copy takes no memory until it is written."""
    is_worth_mapping = row.device.type == "cpu" and row.nbytes > MIN_MAPPED_BYTES
    if sys.platform == "win32" or not is_worth_mapping or row.any():
        return row.clone()
    # Pages of a private mapping take no memory before they are written.
    pages = mmap.mmap(-1, row.nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    return torch.frombuffer(pages, dtype=row.dtype).view(row.shape)


class Store:
    """Rows that take memory only after they are written.

    Args:
        nodes: number of rows.
        first: `[1, ...]`, the initial row: the value of every row before it is written.
    """

    def __init__(self, nodes: int, first: torch.Tensor) -> None:
        self.device = first.device
        self._initial_row = first.cpu().numpy()
        self.version = 0  # the number of rounds whose rows have been written
        self._shape: tuple[int, ...] = tuple(first.shape[1:])
        self._space = Space((nodes, *self._shape), self._initial_row.dtype)
        self._is_written = np.zeros(nodes, bool)

    @property
    def nodes(self) -> int:
        """Number of rows."""
        return len(self._is_written)

    @property
    def row_bytes(self) -> int:
        """The size of a row."""
        return self._initial_row.nbytes

    @property
    def is_in_memory(self) -> bool:
        """Whether the rows are stored in memory, not in a file."""
        return not self._space.is_file

    def emptied(self) -> Store:
        """Return another store of the same size, before its rows are written."""
        other = copy(self)
        other._space = Space((self.nodes, *self._shape), self._initial_row.dtype)
        other._is_written = np.zeros(self.nodes, bool)
        other.version = 0
        return other

    def padded_initial_row(self, rows: NDArray) -> NDArray:
        """Return the initial row, padded with zeros to be at least as wide as `rows` on each axis. It is never cut."""
        shape = tuple(max(pair) for pair in zip(self._shape, rows.shape[1:], strict=True))
        if shape == self._shape:
            return self._initial_row
        return self._resized_initial_row(shape)

    def write(self, rows: Ints, parts: Sequence[torch.Tensor]) -> None:
        """Store new values at the row numbers `rows`. `parts` has these values in consecutive pieces.

        If the new rows are wider than the stored ones, all stored rows are first padded with zeros.
        """
        if parts:
            row_shape = tuple(parts[0].shape[1:])
            if row_shape != self._shape:
                self._reshape(row_shape)
            self._widen_type(parts[0][:0].detach().cpu().numpy().dtype)
        self._space.reserve(rows)
        begin = 0
        for part in parts:
            rows_of_part = rows[begin : begin + len(part)]
            destination = (rows_of_part, *self._without_spare_capacity)
            self._space.array[destination] = part.detach().cpu().numpy()
            begin += len(part)
        self._is_written[rows] = True

    def take(self, rows: Ints) -> torch.Tensor:
        """Return copies of the rows with these numbers. Rows that were never written equal the initial row.

        While no row has been written at all, the result is a broadcast view of the initial row.
        """
        if len(rows) and not self._is_written.any():
            return repeated(torch.from_numpy(self._initial_row).to(self.device), len(rows))
        is_written = self._is_written[rows]
        if is_written.all():
            values = self._space.array[(rows, *self._without_spare_capacity)]
        else:
            # The array may map a sparse file, in which even reading an unwritten row could allocate disk space.
            values = np.repeat(self._initial_row, len(rows), axis=0)
            values[is_written] = self._space.array[(rows[is_written], *self._without_spare_capacity)]
        return torch.from_numpy(values).to(self.device)

    def as_saved(self) -> Kept:
        """Return the rows for a checkpoint: the written ones, and in `others` the initial row, which all others have.

        If all rows were written, the result is a view of the store's memory. Otherwise the written rows are copied.
        """
        rank_has_one_node = self.nodes == 1
        if rank_has_one_node and not self._is_written[0]:
            # With a single node, the initial row is that node's own value, and may differ from rank to rank.
            # A checkpoint has only one `others` for all ranks, so this value must be saved as the written row 0.
            return Kept(at=np.zeros(1, np.int64), rows=self._initial_row, others=self._initial_row)
        written = np.flatnonzero(self._is_written)
        rows = self._all_rows if len(written) == self.nodes else self._copy_of_rows(written)
        return Kept(at=written, rows=rows, others=self._initial_row)

    def blocks(self) -> list[torch.Tensor]:
        """Return all rows on the CPU, without a copy, as consecutive tensors.

        Each tensor is a range of written rows, or the initial row expanded over a range of unwritten ones.
        """
        initial_row = torch.from_numpy(self._initial_row)
        rows = torch.from_numpy(self._all_rows)
        # A new range starts wherever a written row follows an unwritten one, or vice versa.
        range_starts = np.flatnonzero(np.diff(self._is_written)) + 1
        blocks = []
        for begin, end in pairwise([0, *range_starts.tolist(), self.nodes]):
            blocks.append(rows[begin:end] if self._is_written[begin] else repeated(initial_row, end - begin))
        return blocks

    def _copy_of_rows(self, rows: Ints) -> NDArray:
        """Return a copy of the rows with these numbers. If the copy is too large for the memory, it maps a file."""
        all_rows = self._all_rows
        copied_rows = zeros((len(rows), *self._shape), all_rows.dtype)  # Unlike `np.zeros`, this may map a file.
        # Copy row by row, because `all_rows[rows]` would create the whole copy in memory.
        for place, row in enumerate(rows):
            copied_rows[place] = all_rows[row]
        return copied_rows

    @property
    def _all_rows(self) -> NDArray:
        """A view of all rows, without the spare capacity at their ends."""
        return self._space.array[(slice(None), *self._without_spare_capacity)]

    @property
    def _without_spare_capacity(self) -> tuple[slice, ...]:
        """A slice for each axis of a row, which selects the part in use. The rest is room for the row to grow."""
        return tuple(slice(0, size) for size in self._shape)

    def _widen_type(self, dtype: np.dtype) -> None:
        """Convert the stored rows to `dtype`, if it is of a more general kind or has more bytes. Floats stay floats."""
        stored_type = self._initial_row.dtype
        kind_fits = np.can_cast(dtype, stored_type, "same_kind")  # false for new floats and stored integers
        size_fits = dtype.itemsize <= stored_type.itemsize  # false for new float64 and stored float32
        would_truncate = stored_type.kind == "f" and dtype.kind in "iu"
        if (kind_fits and size_fits) or would_truncate:
            return
        old_array = self._space.array
        self._initial_row = self._initial_row.astype(dtype)
        self._space = Space(old_array.shape, dtype)
        written_rows = np.flatnonzero(self._is_written)
        self._space.reserve(written_rows)
        self._space.array[written_rows] = old_array[written_rows]

    def _reshape(self, shape: tuple[int, ...]) -> None:
        """Give all rows a new shape, and allocate more space for them if necessary."""
        old_array = self._space.array
        capacity = old_array.shape[1:]  # the largest shape of a row that fits at present
        new_capacity = tuple(_grown_capacity(room, size) for size, room in zip(shape, capacity, strict=True))
        if new_capacity != capacity:
            self._space = Space((len(old_array), *new_capacity), old_array.dtype)
            written_rows = np.flatnonzero(self._is_written)
            self._space.reserve(written_rows)
            entries_in_use = (written_rows, *self._without_spare_capacity)
            self._space.array[entries_in_use] = old_array[entries_in_use]
        self._initial_row = self._resized_initial_row(shape)
        self._shape = shape

    def _resized_initial_row(self, shape: tuple[int, ...]) -> NDArray:
        """Return the initial row as `[1, *shape]`. Axes that grow are padded with zeros, and the others are cut."""
        padding = [(0, max(0, new - old)) for new, old in zip(shape, self._shape, strict=True)]
        padded = np.pad(self._initial_row, [(0, 0), *padding])
        within_shape = [slice(0, size) for size in shape]
        return padded[(slice(None), *within_shape)]


def _grown_capacity(capacity: int, needed: int) -> int:
    """Return a capacity of at least `needed`. If it must grow, it at least doubles, so that rows are rarely copied."""
    return capacity if needed <= capacity else max(needed, 2 * capacity)


class Space:
    """Zeros of which only the written rows take memory. If there may be too many, they are stored in a file.

    The file is in `TMPDIR`, or else in `/var/tmp`. It has no name, and disappears when the process ends.

    Attributes:
        array: the zeros. Reserve rows before you read or write them.
        is_file: whether they are in a file.

    Raises:
        RunError: the file cannot be created.
    """

    def __init__(self, shape: tuple[int, ...], dtype: np.dtype) -> None:
        """Allocate zeros in one of three ways, by their size.

        Small ones are an ordinary array. Larger ones are mapped memory, which is only provided for written pages. Those
        that exceed half of the machine's memory are a mapped file.
        """
        size = math.prod(shape) * dtype.itemsize
        self._row_bytes = size // max(shape[0], 1)
        self._file_descriptor = -1  # No file is open.
        self.is_file = size > max(MIN_MAPPED_BYTES, memory() // 2)
        if size <= MIN_MAPPED_BYTES:
            self.array = np.zeros(shape, dtype)
            return
        pages = self._map_file(size) if self.is_file else self._map_memory(size)
        self.array = np.frombuffer(pages, dtype).reshape(shape)

    @staticmethod
    def _map_memory(size: int) -> mmap.mmap:
        """Return `size` bytes of zeros, which take memory page by page when they are written."""
        pages = mmap.mmap(-1, size)
        # With huge pages, a single row would take two megabytes.
        if sys.platform == "linux":
            with suppress(OSError):  # A kernel without huge pages rejects the advice.
                pages.madvise(mmap.MADV_NOHUGEPAGE)
        return pages

    def _map_file(self, size: int) -> mmap.mmap:
        """Return `size` bytes of zeros in an unnamed file. Its descriptor stays open, to reserve disk space later."""
        on_disk = "/var/tmp" if Path("/var/tmp").is_dir() else None
        self._folder = os.environ.get("TMPDIR") or on_disk
        with self._reporting_disk_errors(size), unnamed_file(Path(self._folder or tempfile.gettempdir())) as file:
            file.truncate(size)
            pages = mmap.mmap(file.fileno(), size)
            self._file_descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._file_descriptor)
        return pages

    def reserve(self, rows: Ints | None = None) -> None:
        """Reserve disk space for some rows (ascending), or for all. A write without space would end the process.

        Raises:
            RunError: the disk is full.
        """
        if not self.is_file or not hasattr(os, "posix_fallocate"):
            return
        row_ranges = [np.arange(len(self.array))] if rows is None else _consecutive_ranges(rows)
        for row_range in row_ranges:
            size = len(row_range) * self._row_bytes
            if size:
                with self._reporting_disk_errors(size):
                    os.posix_fallocate(self._file_descriptor, int(row_range[0]) * self._row_bytes, size)

    @contextmanager
    def _reporting_disk_errors(self, size: int) -> Iterator[None]:
        """Turn a failure to get `size` bytes on disk into a `RunError` that says what to do."""
        try:
            yield
        except OSError as error:
            place = self._folder or tempfile.gettempdir()
            raise RunError(
                f"{place}: no space for {size / 1e6:,.1f} MB of the clients' state ({error.strerror or error}). Set"
                " TMPDIR to a folder with enough space"
            ) from error


def _consecutive_ranges(rows: Ints) -> list[Ints]:
    """Split ascending row numbers wherever there is a gap between them."""
    return np.split(rows, np.flatnonzero(np.diff(rows) != 1) + 1)


def zeros(shape: tuple[int, ...], dtype: np.dtype) -> NDArray:
    """Return an array of zeros. If it may be too large for the memory, it maps a file.

    Use it for arrays that you will fill completely, because the disk space for all rows is reserved at once.

    Raises:
        RunError: the disk is full.
    """
    space = Space(shape, dtype)
    space.reserve()
    return space.array
