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
HEADER_BYTES = 8 * HEADER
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
        # Ghosts are the nodes of other ranks from which this rank receives. A position is a node's index in the stored
        # order of all nodes, and a row is its index on its own rank.
        self.positions: Ints = np.unique(senders[is_received_here])
        self.nodes: Ints = layout.topology.order[self.positions]
        owners = layout.owner(self.positions)
        # For each other rank, the indices of the ghosts that come from it.
        self._ghosts_from_peer = {int(r): np.flatnonzero(owners == r) for r in np.unique(owners)}
        receiving_ranks = layout.owner(receivers[~is_received_here])
        sent_rows = senders[~is_received_here] - layout.lo
        # For each other rank, the rows that this rank sends to it.
        self._rows_for_peer = {int(r): np.unique(sent_rows[receiving_ranks == r]) for r in np.unique(receiving_ranks)}
        self.copies: dict[str, NDArray] = {}  # copies of the ghosts' models, which compressed messages update
        self._messages: dict[int, Messages] = {}  # for the width of the last request

    def local(self, csr: Csr) -> Csr:
        """Cut this rank's rows out of the matrix of all nodes, and renumber the columns for this rank.

        The given matrix is indexed by position, which is the stored order of the nodes. In the result, this rank's own
        nodes are the first columns. The needed nodes of other ranks (ghosts) follow. Entries keep their order, so that
        neighbours are added in ascending position on any number of ranks.
        """
        layout = self._layout
        if layout.size == 1:
            return csr
        offsets, columns, weights = csr
        begin = offsets[layout.lo]
        end = offsets[layout.hi]
        global_columns = columns[begin:end]
        is_own = (global_columns >= layout.lo) & (global_columns < layout.hi)
        ghost_positions = self.positions
        ghost_columns = layout.rows + np.searchsorted(ghost_positions, global_columns)
        local_columns = np.where(is_own, global_columns - layout.lo, ghost_columns)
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
        return {peer: slice(int(place[0]), int(place[-1]) + 1) for peer, place in self._ghosts_from_peer.items()}

    def compare(self, width: int) -> None:
        """Exchange headers with the neighbouring ranks, to check that all make the same request.

        Use this method when the rows, of `width` bytes each, travel without a header, as between devices.

        Raises:
            RunError: another rank makes a different request.
        """
        head = header(self._layout.transport, width)
        theirs = {peer: np.empty(HEADER_BYTES, np.uint8) for peer in self._ghosts_from_peer}
        self._layout.transport.exchange(dict.fromkeys(self._rows_for_peer, head), theirs)
        for peer, message in theirs.items():
            refuse_other_request(self._layout.transport, peer, message, head)

    def send(self, places: Ints, like: NDArray) -> Underway | None:
        """Start to exchange rows with other ranks. Return the expected rows (ghosts), or None for a single rank.

        Args:
            places: `[rows]`, the memory address of each own row. Rows must not change until the ghosts have arrived.
            like: this rank's first row. It shows the size of all rows.
        """
        if self._layout.size == 1:
            return None
        # With one node per rank, `like` is the only row. If it is long, a copy takes longer than a second message.
        has_one_node_per_rank = self._layout.size == self._layout.n
        if like.nbytes >= LONG and has_one_node_per_rank:
            return self._send_only_row(like)
        head = header(self._layout.transport, like.nbytes)
        messages = self._messages.get(like.nbytes)
        if messages is None:
            messages = self._buffers(like.nbytes)
            self._messages = {like.nbytes: messages}
        # A message is a header of int64, followed by the rows.
        for peer, message in messages.sends.items():
            message[:HEADER_BYTES] = head
            address_after_header = message.ctypes.data + HEADER_BYTES
            copy_rows(places[self._rows_for_peer[peer]], like.nbytes, address_after_header)
        wait = self._layout.transport.start(messages.sends, messages.receives)

        def finish() -> None:
            wait()
            for peer, message in messages.receives.items():
                refuse_other_request(self._layout.transport, peer, message[:HEADER_BYTES], head)

        return Underway(messages.addresses, finish)

    def _send_only_row(self, row: NDArray) -> Underway:
        """Start to send the long row of a rank's only node from its own memory, and to receive those of its peers."""
        # The message has no room for a header, so headers are exchanged and checked first.
        self.compare(row.nbytes)
        messages = self._messages.get(row.nbytes)
        if messages is None:
            receives = {peer: np.empty(row.nbytes, np.uint8) for peer in self._ghosts_from_peer}
            buffer_addresses = np.array([buffer.ctypes.data for buffer in receives.values()], np.int64)
            messages = Messages(sends={}, receives=receives, addresses=buffer_addresses)
            self._messages = {row.nbytes: messages}
        sends = dict.fromkeys(self._rows_for_peer, as_bytes(row))
        wait = self._layout.transport.start(sends, messages.receives)
        return Underway(messages.addresses, wait)

    def _buffers(self, width: int) -> Messages:
        """Return memory for messages with rows of `width` bytes, and the address at which each ghost will arrive."""
        sends = {
            peer: np.empty(HEADER_BYTES + len(rows) * width, np.uint8) for peer, rows in self._rows_for_peer.items()
        }
        receives = {}
        addresses = np.empty(len(self.positions), np.int64)
        for peer, place in self._ghosts_from_peer.items():
            message = receives[peer] = np.empty(HEADER_BYTES + len(place) * width, np.uint8)
            addresses[place] = message.ctypes.data + HEADER_BYTES + np.arange(len(place)) * width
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
            """Wait for the packets of other ranks, and decode them into `ghost_rows`.

            All packets share one format, so the first local packet can decode any row. If `onto` has earlier copies of
            these rows, the decoded values are changes. They are added, and the sums are stored as the new copies.
            """
            wait()
            for peer, body in receives.items():
                for place, encoded in zip(self._ghosts_from_peer[peer], _split_bytes(body, lengths[peer]), strict=True):
                    ghost_rows[place] = packets[0].decode(encoded)
            if onto is not None:
                np.add(onto, ghost_rows, out=ghost_rows)
                self.copies[name] = ghost_rows

        return Underway(addresses_of(ghost_rows), finish)

    def _exchange_lengths(self, bodies: dict[int, list[bytes]]) -> dict[int, Ints]:
        """Tell each peer the lengths of its packets, so that it can allocate memory. Return those that peers send."""
        transport = self._layout.transport
        # A message is the header, followed by the length of each packet, all as int64.
        header_bytes = header(transport, width=-1)  # The rows have no common width.
        header_words = header_bytes.view(np.int64)
        sent = {peer: np.array([*header_words, *map(len, parts)], np.int64) for peer, parts in bodies.items()}
        # The transport fills buffers of bytes, 8 for each int64.
        received = {
            peer: np.empty(8 * (HEADER + len(places)), np.uint8) for peer, places in self._ghosts_from_peer.items()
        }
        transport.exchange({peer: as_bytes(message) for peer, message in sent.items()}, received)
        for peer, message in received.items():
            refuse_other_request(transport, peer, theirs=message[:HEADER_BYTES], mine=header_bytes)
        return {peer: message.view(np.int64)[HEADER:] for peer, message in received.items()}

    def send_copies(
        self, name: str, places: Ints, like: NDArray, packets: Sequence[Packet], blocks: Sequence[slice]
    ) -> Underway | None:
        """Start to update this rank's copies of the models of other ranks' nodes. Return None for a single rank.

        Compressed methods keep a copy of each neighbour's model, and normally send only packets that change it. At the
        start and after a checkpoint, this rank has no copies yet, so whole rows are sent instead.

        Args:
            name: the algorithm's name for the copies.
            places: the memory address of the current copy of each own node's model.
            like: the first of these copies. It shows their shape and type.

        Raises:
            RunError: as `Underway.finish`.
        """
        old_copies = self.copies.get(name)
        if old_copies is not None:
            return self.send_packed(packets, blocks, old_copies, name)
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


def refuse_other_request(transport: Transport, peer: int, theirs: Bytes, mine: Bytes) -> None:
    """Raise RunError if the header of a peer's message differs from this rank's, and so belongs to another request.

    A header has three int64: the number of the request, a hash of its description, and the bytes of a row.
    """
    if theirs.tobytes() == mine.tobytes():
        return
    my_number, _my_hash, my_width = mine.view(np.int64)
    their_number, _their_hash, their_width = theirs.view(np.int64)
    _, my_description = transport.request
    raise RunError(
        f"ranks disagree on the next request: rank {transport.rank} asks for {my_description} (request {my_number},"
        f" {my_width} bytes a row), rank {peer} for something else (request {their_number}, {their_width} bytes a row)"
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
