"""Ghosts: rows of other ranks that this rank needs to mix its own.

The order of the nodes keeps neighbours close, and every rank holds a contiguous range of positions:

    rank 0: a b c d | rank 1: e f g h          edges d-e, c-e
    needs:        e |         c d              its ghosts

The mixing matrix determines which rows of a rank another rank needs. fedsim computes this once per matrix. In every
round, each pair of ranks exchanges one message in either direction, which contains each needed row once. Rows are not
copied out of the message: the kernels use a table of addresses, in which ghosts follow the rank's own rows. While
messages are on their way, the rows that need no ghost are mixed.

Every message starts with the number of the request, a hash of its kind, and the length of a row. If an algorithm makes
ranks make different requests, the receiver notices it and ends the job with an error instead of waiting forever.

Compressed methods mix public copies of their neighbours' models. Every rank updates its neighbours' copies with the
packets that arrive. Whole copies are only sent after the start and after a checkpoint. They are not counted, because
real nodes would have stored them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.network.row_addresses import addresses_of, copy_rows
from fedsim.errors import RunError
from fedsim.parallel.transport import Bytes, Transport, as_bytes

if TYPE_CHECKING:
    from fedsim.api.requests import Packet
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
Csr = tuple[Ints, Ints, NDArray[np.float64]]
# int64 words at the start of every message: number of the request, hash of its kind, bytes of a row.
HEADER = 3
# Bytes of a row from which on a copy takes longer than a second message.
LONG = 1 << 22


@dataclass(frozen=True)
class Underway:
    """Messages with ghosts that have not arrived yet.

    Attributes:
        addresses: int64 `[ghosts]`, where each row will be in memory, as long as this object exists.
        finish: waits for all messages. Raises RunError if another rank makes another request, and names both.
    """

    addresses: Ints
    finish: Callable[[], None]


@dataclass(frozen=True)
class Messages:
    """Buffers for rows of one width. They are reused, because most requests have the same width as the one before.

    Attributes:
        sends, receives: one message for each rank. addresses: int64 `[ghosts]`, of each ghost's row in `receives`.
    """

    sends: dict[int, Bytes]
    receives: dict[int, Bytes]
    addresses: Ints


class Ghosts:
    """The ghosts of this rank under one matrix, in ascending position.

    Args:
        csr: the whole matrix, over positions.

    Attributes:
        positions: int64 `[ghosts]`. nodes: their node numbers.
        copies: public copies of the ghosts' models `[ghosts, dim]`, by the name that the algorithm gives them.
    """

    def __init__(self, layout: Layout, csr: Csr) -> None:
        self._layout = layout
        receivers, senders = _crossing_entries(csr, layout)
        is_received_here = (receivers >= layout.lo) & (receivers < layout.hi)
        self.positions: Ints = np.unique(senders[is_received_here])
        self.nodes: Ints = layout.topology.order[self.positions]
        owners = layout.owner(self.positions)
        # Places among the ghosts of those that each rank holds, and the own rows that each rank needs.
        self._places_of_peer = {int(r): np.flatnonzero(owners == r) for r in np.unique(owners)}
        receiving_ranks = layout.owner(receivers[~is_received_here])
        sent_rows = senders[~is_received_here] - layout.lo
        self._rows_for_peer = {int(r): np.unique(sent_rows[receiving_ranks == r]) for r in np.unique(receiving_ranks)}
        self.copies: dict[str, NDArray] = {}
        self._messages: dict[int, Messages] = {}  # for the width of the last request

    def local(self, csr: Csr) -> Csr:
        """Return this rank's rows of a matrix over positions. Columns are own rows, then ghosts.

        Entries keep their order, so that neighbours are added in ascending position on any number of ranks.
        """
        layout = self._layout
        if layout.size == 1:
            return csr
        offsets, columns, weights = csr
        begin = offsets[layout.lo]
        end = offsets[layout.hi]
        positions = columns[begin:end]
        is_own = (positions >= layout.lo) & (positions < layout.hi)
        local_columns = np.where(
            is_own, positions - layout.lo, layout.rows + np.searchsorted(self.positions, positions)
        )
        return offsets[layout.lo : layout.hi + 1] - begin, local_columns, weights[begin:end]

    def inner(self, csr: Csr) -> slice:
        """Return the longest range of rows that need no ghost, given the matrix that `local` returned."""
        offsets, columns, _ = csr
        n_rows = len(offsets) - 1
        row_of_entry = np.repeat(np.arange(n_rows), np.diff(offsets))
        needs_ghost = np.bincount(row_of_entry[columns >= n_rows], minlength=n_rows) > 0
        # The range lies between two rows that need a ghost, or beyond the first or last of them.
        borders = np.concatenate([[-1], np.flatnonzero(needs_ghost), [n_rows]])
        longest = int(np.argmax(np.diff(borders)))
        return slice(int(borders[longest]) + 1, int(borders[longest + 1]))

    @property
    def sent(self) -> dict[int, Ints]:
        """The rows of this rank that every peer needs."""
        return self._rows_for_peer

    @property
    def came(self) -> dict[int, slice]:
        """Places of each peer's rows among the ghosts."""
        return {peer: slice(int(place[0]), int(place[-1]) + 1) for peer, place in self._places_of_peer.items()}

    def compare(self, width: int) -> None:
        """Compare the requests of neighbouring ranks if the rows, of `width` bytes each, travel between devices.

        Raises:
            RunError: as `Underway.finish`.
        """
        head = header(self._layout.transport, width)
        theirs = {peer: np.empty(HEADER * 8, np.uint8) for peer in self._places_of_peer}
        self._layout.transport.exchange(dict.fromkeys(self._rows_for_peer, head), theirs)
        for peer, message in theirs.items():
            refuse_another(self._layout.transport, peer, message, head)

    def send(self, places: Ints, like: NDArray) -> Underway | None:
        """Send the rows that other ranks need. Return the expected ghosts, or None if there is only one rank.

        Args:
            places: `[rows]`, the address of each own row. Rows must not change until the ghosts have arrived.
            like: the first row.
        """
        if self._layout.size == 1:
            return None
        if like.nbytes >= LONG and self._layout.size == self._layout.n:
            return self._send_only_row(like)
        head = header(self._layout.transport, like.nbytes)
        messages = self._messages.get(like.nbytes)
        if messages is None:
            messages = self._buffers(like.nbytes)
            self._messages = {like.nbytes: messages}
        # A message is a header of int64, followed by the rows.
        for peer, message in messages.sends.items():
            message[: HEADER * 8] = head
            copy_rows(places[self._rows_for_peer[peer]], like.nbytes, message.ctypes.data + HEADER * 8)
        wait = self._layout.transport.start(messages.sends, messages.receives)

        def finish() -> None:
            wait()
            for peer, message in messages.receives.items():
                refuse_another(self._layout.transport, peer, message[: HEADER * 8], head)

        return Underway(messages.addresses, finish)

    def _send_only_row(self, row: NDArray) -> Underway:
        """Send the long row of a rank's only node from its own memory, after a separate header."""
        self.compare(row.nbytes)
        messages = self._messages.get(row.nbytes)
        if messages is None:
            receives = {peer: np.empty(row.nbytes, np.uint8) for peer in self._places_of_peer}
            messages = Messages({}, receives, np.array([part.ctypes.data for part in receives.values()], np.int64))
            self._messages = {row.nbytes: messages}
        wait = self._layout.transport.start(dict.fromkeys(self._rows_for_peer, as_bytes(row)), messages.receives)
        return Underway(messages.addresses, wait)

    def _buffers(self, width: int) -> Messages:
        """Return memory for messages with rows of `width` bytes, and the address at which each ghost will arrive."""
        sends = {peer: np.empty(HEADER * 8 + len(rows) * width, np.uint8) for peer, rows in self._rows_for_peer.items()}
        receives = {}
        addresses = np.empty(len(self.positions), np.int64)
        for peer, place in self._places_of_peer.items():
            message = receives[peer] = np.empty(HEADER * 8 + len(place) * width, np.uint8)
            addresses[place] = message.ctypes.data + HEADER * 8 + np.arange(len(place)) * width
        return Messages(sends, receives, addresses)

    def send_packed(
        self, packets: Sequence[Packet], blocks: Sequence[slice], onto: NDArray | None = None, name: str = ""
    ) -> Underway | None:
        """Send the compressed rows that other ranks need, and decode those of the ghosts.

        Args:
            onto: rows `[ghosts, dim]` to which the decoded ones are added. The sums become the copies called `name`.

        Raises:
            RunError: as `Underway.finish`.
        """
        if self._layout.size == 1:
            return None
        bodies = {
            rank: [_encoded_row(packets, blocks, int(row)) for row in rows]
            for rank, rows in self._rows_for_peer.items()
        }
        lengths = self._exchange_lengths(bodies)
        sends = {rank: np.frombuffer(b"".join(parts), np.uint8) for rank, parts in bodies.items()}
        receives = {rank: np.empty(int(length.sum()), np.uint8) for rank, length in lengths.items()}
        wait = self._layout.transport.start(sends, receives)
        dense = packets[0].dense
        ghost_rows = torch.empty(len(self.positions), *dense.shape[1:], dtype=dense.dtype).numpy()

        def finish() -> None:
            wait()
            for peer, body in receives.items():
                for place, encoded in zip(self._places_of_peer[peer], _split_bytes(body, lengths[peer]), strict=True):
                    ghost_rows[place] = packets[0].decode(encoded)
            if onto is not None:
                np.add(onto, ghost_rows, out=ghost_rows)
                self.copies[name] = ghost_rows

        return Underway(addresses_of(ghost_rows), finish)

    def _exchange_lengths(self, bodies: dict[int, list[bytes]]) -> dict[int, Ints]:
        """Tell each peer the lengths of its packets, so that it can allocate memory. Return those that peers send."""
        transport = self._layout.transport
        # A message is the header, followed by the length of each packet, all as int64.
        head = header(transport, width=-1)  # The rows have no common width.
        sent = {peer: np.array([*head.view(np.int64), *map(len, parts)], np.int64) for peer, parts in bodies.items()}
        received = {
            peer: np.empty(8 * (HEADER + len(places)), np.uint8) for peer, places in self._places_of_peer.items()
        }
        transport.exchange({peer: as_bytes(message) for peer, message in sent.items()}, received)
        for peer, message in received.items():
            refuse_another(transport, peer, message[: HEADER * 8], head)
        return {peer: message.view(np.int64)[HEADER:] for peer, message in received.items()}

    def send_copies(
        self, name: str, places: Ints, like: NDArray, packets: Sequence[Packet], blocks: Sequence[slice]
    ) -> Underway | None:
        """Send packets, and update the ghosts' public copies. Return None if there is only one rank.

        Copies that this rank does not have, at the start and after a checkpoint, are sent as a whole.

        Args:
            places, like: of the own copies, as in `send`.

        Raises:
            RunError: as `Underway.finish`.
        """
        before = self.copies.get(name)
        if before is not None:
            return self.send_packed(packets, blocks, before, name)
        ghosts = self.send(places, like)
        if ghosts is None:
            return None
        copies = np.empty((len(self.positions), *like.shape), like.dtype)

        def finish() -> None:
            ghosts.finish()
            copy_rows(ghosts.addresses, like.nbytes, copies.ctypes.data)
            self.copies[name] = copies

        return Underway(addresses_of(copies), finish)


def header(transport: Transport, width: int) -> Bytes:
    """Return the first bytes `[8 * HEADER]` of all messages of the current request, which ranks compare."""
    number, words = transport.request
    return as_bytes(np.array([number, zlib.crc32(words.encode()), width], np.int64))


def refuse_another(transport: Transport, peer: int, theirs: Bytes, mine: Bytes) -> None:
    """Raise a `RunError` if a message belongs to another request. It names both ranks and this rank's request."""
    if theirs.tobytes() == mine.tobytes():
        return
    number, _, width = mine.view(np.int64)
    other, _, far_width = theirs.view(np.int64)
    raise RunError(
        f"ranks disagree on the next request: rank {transport.rank} asks for {transport.request[1]} (request {number},"
        f" {width} bytes a row), rank {peer} for something else (request {other}, {far_width} bytes a row)"
    )


def _crossing_entries(csr: Csr, layout: Layout) -> tuple[Ints, Ints]:
    """Return (row, column) of the entries that connect a row of this rank with one of another rank."""
    if layout.size == 1:
        return np.empty(0, np.int64), np.empty(0, np.int64)
    offsets, columns, _ = csr
    rows = np.repeat(np.arange(len(offsets) - 1), np.diff(offsets))
    has_own_row = (rows >= layout.lo) & (rows < layout.hi)
    has_own_column = (columns >= layout.lo) & (columns < layout.hi)
    crosses = has_own_row != has_own_column
    return rows[crosses], columns[crosses]


def _split_bytes(message: Bytes, lengths: Ints) -> Iterator[bytes]:
    """Yield the consecutive parts of a message that have these lengths."""
    for end, length in zip(np.cumsum(lengths), lengths, strict=True):
        yield message[end - length : end].tobytes()


def _encoded_row(packets: Sequence[Packet], blocks: Sequence[slice], row: int) -> bytes:
    block = next(b for b, rows in enumerate(blocks) if row < rows.stop)
    return packets[block].encode(row - blocks[block].start)
