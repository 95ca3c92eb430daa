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
packets that arrive. Whole copies are only sent when a run starts or is resumed. They are not counted, because real
nodes would have stored them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.compression.packets import framed, unframed
from fedsim.engine.communication.row_addresses import addresses_of, copy_rows
from fedsim.errors import RunError
from fedsim.parallel.transport import Bytes, Transport, as_bytes

if TYPE_CHECKING:
    from fedsim.api.requests import Packet
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
Csr = tuple[Ints, Ints, NDArray[np.float64]]
# int64 words at the start of every message: number of the request, hash of its kind, bytes of a row.
N_HEADER_WORDS = 3
HEADER_BYTES = 8 * N_HEADER_WORDS
# For a row of at least this many bytes, copying it takes longer than sending a second message.
LONG_ROW_BYTES = 1 << 22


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
        sends, receives: one message for each rank.
        addresses: int64 `[ghosts]`, of each ghost's row in `receives`.
    """

    sends: dict[int, Bytes]
    receives: dict[int, Bytes]
    addresses: Ints


class Ghosts:
    """The ghosts of this rank under one matrix, in ascending position.

    Args:
        layout: the ranks. This one has the positions from `layout.lo` up to `layout.hi`.
        csr: the whole matrix, over positions. A position is a node's index in the stored order of all nodes.

    Attributes:
        positions: int64 `[ghosts]`.
        nodes: their node numbers.
        rows_for_peer: the rows of this rank that each other rank needs.
        copies: public copies of the ghosts' models `[ghosts, dim]`, by the name that the algorithm gives them.
    """

    def __init__(self, layout: Layout, csr: Csr) -> None:
        self._layout = layout
        # Each of these entries has one end on this rank, and one on another rank.
        receiver_positions, sender_positions = _crossing_entries(csr, layout)
        is_received_here = (receiver_positions >= layout.lo) & (receiver_positions < layout.hi)

        self.positions: Ints = np.unique(sender_positions[is_received_here])
        self.nodes: Ints = layout.topology.order[self.positions]
        owners = layout.owner(self.positions)
        self._ghosts_from_peer = {int(peer): np.flatnonzero(owners == peer) for peer in np.unique(owners)}

        sent_rows = sender_positions[~is_received_here] - layout.lo
        recipients = layout.owner(receiver_positions[~is_received_here])
        self.rows_for_peer = {int(peer): np.unique(sent_rows[recipients == peer]) for peer in np.unique(recipients)}

        self.copies: dict[str, NDArray] = {}
        # Only the buffers for the latest size of a row are kept.
        self._messages_by_row_bytes: dict[int, Messages] = {}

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
        own_entries = slice(offsets[layout.lo], offsets[layout.hi])
        local_offsets = offsets[layout.lo : layout.hi + 1] - own_entries.start

        sender_positions = columns[own_entries]
        is_own_sender = (sender_positions >= layout.lo) & (sender_positions < layout.hi)
        column_if_own = sender_positions - layout.lo
        column_if_ghost = layout.rows + np.searchsorted(self.positions, sender_positions)
        local_columns = np.where(is_own_sender, column_if_own, column_if_ghost)
        return local_offsets, local_columns, weights[own_entries]

    def inner(self, csr: Csr) -> slice:
        """Return the longest range of rows that need no ghost, which is a node of another rank.

        `csr` has this rank's rows of the matrix. Its first columns are this rank's own nodes, and the ghosts follow.
        """
        offsets, columns, _ = csr
        n_rows = len(offsets) - 1
        row_of_entry = np.repeat(np.arange(n_rows), np.diff(offsets))
        is_ghost_column = columns >= n_rows
        needs_ghost = np.bincount(row_of_entry[is_ghost_column], minlength=n_rows) > 0
        # Find the widest gap between rows that need a ghost. The borders -1 and `n_rows` close the gaps at both ends.
        borders = np.concatenate([[-1], np.flatnonzero(needs_ghost), [n_rows]])
        widest_gap = int(np.argmax(np.diff(borders)))
        return slice(int(borders[widest_gap]) + 1, int(borders[widest_gap + 1]))

    @property
    def ghost_range_by_peer(self) -> dict[int, slice]:
        """The range of ghosts that each peer sends. They are consecutive, since ghosts are sorted by position."""
        return {peer: slice(int(ghosts[0]), int(ghosts[-1]) + 1) for peer, ghosts in self._ghosts_from_peer.items()}

    def start_headers(self, row_bytes: int) -> Callable[[], None]:
        """Start to exchange headers with the neighbouring ranks, for rows that are sent without one.

        Returns:
            A function that waits, and raises RunError if another rank makes a different request.
        """
        transport = self._layout.transport
        own_header = header(transport, row_bytes)
        peer_headers = {peer: np.empty(HEADER_BYTES, np.uint8) for peer in self._ghosts_from_peer}
        wait = transport.start(dict.fromkeys(self.rows_for_peer, own_header), peer_headers)

        def check() -> None:
            wait()
            for peer, message in peer_headers.items():
                refuse_other_request(transport, peer, message, own_header)

        return check

    def send(self, row_addresses: Ints, like: NDArray) -> Underway:
        """Start to exchange rows with other ranks. Return a handle to wait for theirs.

        Args:
            row_addresses: the memory address of each own row. Rows must not change until the exchange has finished.
            like: this rank's first row, as an array.
        """
        row_bytes = like.nbytes  # All rows have the same size.
        has_one_node_per_rank = self._layout.size == self._layout.n
        if row_bytes >= LONG_ROW_BYTES and has_one_node_per_rank:
            # The first row is then all that this rank has to send. It is so long that sending it without a copy is
            # faster, although its header then needs a separate message.
            return self._send_only_row(like)

        # Each message is a header that identifies the request, followed by copies of rows.
        own_header = header(self._layout.transport, row_bytes)
        if row_bytes not in self._messages_by_row_bytes:
            self._messages_by_row_bytes = {row_bytes: self._allocate_messages(row_bytes)}
        messages = self._messages_by_row_bytes[row_bytes]
        if has_one_node_per_rank and messages.sends:
            message_for_all = next(iter(messages.sends.values()))
            message_for_all[:HEADER_BYTES] = own_header
            message_for_all[HEADER_BYTES:] = as_bytes(like)
        else:
            for peer, message in messages.sends.items():
                message[:HEADER_BYTES] = own_header
                copy_rows(row_addresses[self.rows_for_peer[peer]], row_bytes, message.ctypes.data + HEADER_BYTES)
        wait = self._layout.transport.start(messages.sends, messages.receives)

        def finish() -> None:
            wait()
            for peer, message in messages.receives.items():
                refuse_other_request(self._layout.transport, peer, message[:HEADER_BYTES], own_header)

        return Underway(messages.addresses, finish)

    def _send_only_row(self, row: NDArray) -> Underway:
        """Start to exchange rows when each rank has a single node. The row is sent without copying it first."""
        check_headers = self.start_headers(row.nbytes)
        if row.nbytes not in self._messages_by_row_bytes:
            receives = {peer: np.empty(row.nbytes, np.uint8) for peer in self._ghosts_from_peer}
            addresses = np.array([buffer.ctypes.data for buffer in receives.values()], np.int64)
            self._messages_by_row_bytes = {row.nbytes: Messages(sends={}, receives=receives, addresses=addresses)}
        messages = self._messages_by_row_bytes[row.nbytes]
        wait = self._layout.transport.start(dict.fromkeys(self.rows_for_peer, as_bytes(row)), messages.receives)

        def finish() -> None:
            check_headers()
            wait()

        return Underway(messages.addresses, finish)

    def _allocate_messages(self, row_bytes: int) -> Messages:
        """Allocate messages for rows of this size, and find the address of each ghost (received row) in them."""
        if self._layout.size == self._layout.n:
            sends = dict.fromkeys(self.rows_for_peer, np.empty(HEADER_BYTES + row_bytes, np.uint8))
        else:
            rows_by_peer = self.rows_for_peer.items()
            sends = {peer: np.empty(HEADER_BYTES + len(rows) * row_bytes, np.uint8) for peer, rows in rows_by_peer}
        receives = {}
        addresses = np.empty(len(self.positions), np.int64)
        for peer, ghost_indices in self._ghosts_from_peer.items():
            n_rows = len(ghost_indices)
            receives[peer] = np.empty(HEADER_BYTES + n_rows * row_bytes, np.uint8)
            first_row_address = receives[peer].ctypes.data + HEADER_BYTES
            addresses[ghost_indices] = first_row_address + np.arange(n_rows) * row_bytes
        return Messages(sends, receives, addresses)

    def send_packed(
        self,
        packets: Sequence[Packet],
        blocks: Sequence[slice],
        previous_copies: NDArray | None = None,
        copies_name: str = "",
    ) -> Underway:
        """Start to exchange compressed rows with other ranks. Return a handle to wait for theirs.

        Args:
            packets, blocks: the compressed rows of each block, and the block's range among this rank's rows.
            previous_copies: this rank's copies of the senders' models, if the packets are changes of these. The
                changes are added, and the sums are stored as `self.copies[copies_name]`.

        Raises:
            RunError: as `Underway.finish`.
        """
        bodies = {
            peer: framed(_encoded_row(packets, blocks, int(row)) for row in rows)
            for peer, rows in self.rows_for_peer.items()
        }
        wait = start_with_headers(self._layout.transport, bodies, self._ghosts_from_peer)

        # All packets share one format, so the first local packet can decode any row.
        decoder = packets[0]
        # The caller needs the addresses of the decoded rows now, so they are allocated before `finish` fills them.
        received_rows = torch.empty(len(self.positions), *decoder.dense.shape[1:], dtype=decoder.dense.dtype).numpy()

        def finish() -> None:
            for peer, body in wait().items():
                for ghost, encoded in zip(self._ghosts_from_peer[peer], unframed(body), strict=True):
                    received_rows[ghost] = decoder.decode(encoded)
            if previous_copies is not None:
                np.add(previous_copies, received_rows, out=received_rows)
                self.copies[copies_name] = received_rows

        return Underway(addresses_of(received_rows), finish)

    def send_copies(
        self, name: str, own_row_addresses: Ints, like: NDArray, packets: Sequence[Packet], blocks: Sequence[slice]
    ) -> Underway:
        """Start to send this rank's models to other ranks, and to receive theirs into `self.copies[name]`.

        Normally, only the compressed changes (`packets`) are sent, and receivers add them to their stored copies. When
        a run starts or is resumed, there are no copies yet, so whole models are sent instead.

        Args:
            name: the algorithm's name for the copies.
            own_row_addresses: where the whole models are in memory, one address for each node of this rank.
            like: the first of these models. It shows their shape and type.
            packets, blocks: the compressed changes of each block, and the block's range among this rank's rows.

        Returns:
            A handle to wait for the other ranks' models.

        Raises:
            RunError: as `Underway.finish`.
        """
        if name in self.copies:
            return self.send_packed(packets, blocks, previous_copies=self.copies[name], copies_name=name)

        transfer = self.send(own_row_addresses, like)
        # The caller needs the addresses of the received models now, so they are allocated before `finish` fills them.
        remote_models = np.empty((len(self.positions), *like.shape), like.dtype)

        def finish() -> None:
            transfer.finish()
            copy_rows(transfer.addresses, like.nbytes, remote_models.ctypes.data)
            self.copies[name] = remote_models

        return Underway(addresses_of(remote_models), finish)


def start_with_headers(
    transport: Transport, bodies: Mapping[int, bytes], sources: Collection[int], row_bytes: int = -1
) -> Callable[[], dict[int, bytes]]:
    """Start to send each peer a body of any length. By default, rows have no common length, as those of packets.

    Returns:
        A function that waits for the bodies of the `sources`. It raises RunError if one makes another request.
    """
    own_header = header(transport, row_bytes)
    # A body for many peers is copied only once.
    distinct = {id(body): body for body in bodies.values()}
    messages = {key: np.concatenate([own_header, np.frombuffer(body, np.uint8)]) for key, body in distinct.items()}
    wait = transport.start_any({peer: messages[id(body)] for peer, body in bodies.items()}, sources)

    def finish() -> dict[int, bytes]:
        received = wait()
        for peer, message in received.items():
            refuse_other_request(transport, peer, message[:HEADER_BYTES], own_header)
        return {peer: received.pop(peer)[HEADER_BYTES:].tobytes() for peer in sources}

    return finish


def header(transport: Transport, row_bytes: int) -> Bytes:
    """Return the first bytes `[8 * N_HEADER_WORDS]` of all messages of the current request, which ranks compare."""
    number, description = transport.request
    return np.array([number, zlib.crc32(description.encode()), row_bytes], np.int64).view(np.uint8)


def refuse_other_request(transport: Transport, peer: int, theirs: Bytes, mine: Bytes) -> None:
    """Raise RunError if the header of a peer's message differs from this rank's, and so belongs to another request.

    A header has three int64: the number of the request, a hash of its description, and the bytes of a row.
    """
    if theirs.tobytes() == mine.tobytes():
        return
    my_number, _my_hash, my_width = mine.view(np.int64)
    # The message of another request may be shorter than a header.
    their_number, _their_hash, their_width = np.pad(theirs, (0, HEADER_BYTES - len(theirs))).view(np.int64)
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


def _encoded_row(packets: Sequence[Packet], blocks: Sequence[slice], row: int) -> bytes:
    """Return the encoded bytes of one of this rank's rows, from the packet of the block that contains it."""
    block_index = next(index for index, block in enumerate(blocks) if row < block.stop)
    row_in_block = row - blocks[block_index].start
    return packets[block_index].encode(row_in_block)
