"""Sends the packets of `Sum`, `Mean`, `Collect`, `Serve` and `Route` to other processes in their encoded form.

A job has no process for the server. Every rank gets all uploads instead, and computes the server's result itself.
Packets are encoded and decoded on the CPU, also if their rows are on a device.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.compression.derived import Altered
from fedsim.compression.packets import Decoded, framed, unframed
from fedsim.engine.communication.halo import Ints, start_with_headers
from fedsim.parallel.transport import Transport

if TYPE_CHECKING:
    from fedsim.api.requests import Packet

_NODE_AND_WEIGHT = struct.Struct("<qd")
_LENGTH_BYTES = 8


class Upload(NamedTuple):
    """The message of one node. `row` returns its values `[dim]` as a new tensor, and only then decodes them."""

    node: int
    weight: float
    row: Callable[[], torch.Tensor]


class Wire:
    """The packets of one request on this rank. All ranks create it, and call its methods, together.

    Args:
        packets: the packet of each block.
        are_built_in: whether only fedsim's own code has made them. Otherwise, their codec is checked for every row.
        peers: the only other ranks that packets can reach. By default, they can reach all.
    """

    def __init__(
        self, packets: Sequence[Packet], transport: Transport, are_built_in: bool, peers: list[int] | None = None
    ) -> None:
        self._transport = transport
        self._peers = [rank for rank in range(transport.size) if rank != transport.rank] if peers is None else peers
        self._starts = list(accumulate((len(packet.dense) for packet in packets), initial=0))
        if not are_built_in:
            # A rank without rows has not called a custom compressor, and so does not know its codec.
            has_rows = b"y" if self._starts[-1] else b""
            know_codec = all([has_rows, *self._exchanged([has_rows] * transport.size).values()])
            packets = [Altered(p.dense, p) if know_codec else Decoded(p.dense, p.lengths()) for p in packets]
        self._packets = packets
        self._decoder = max(packets, key=lambda packet: len(packet.dense))

    def uploads(
        self, nodes: Ints, sends: NDArray[np.bool_], dense_bytes: int, weight: torch.Tensor | None = None
    ) -> list[Upload] | None:
        """Return the uploads of all ranks. If they are together no shorter than `dense_bytes`, return None instead.

        `nodes`, the mask `sends` and `weight` have an entry for each row of this rank.
        """
        rows = np.flatnonzero(sends)
        lengths = np.concatenate([packet.lengths() for packet in self._packets])[rows]
        own: list[Upload] = []
        message = b""
        n_bytes = int(lengths.sum()) + len(rows) * _NODE_AND_WEIGHT.size
        # With many clients in a process, the counted bytes already show that it is useless to encode them.
        if n_bytes < dense_bytes:
            weights = [1.0] * len(nodes) if weight is None else weight.tolist()
            own = [Upload(int(nodes[row]), weights[row], partial(self._own_row, row)) for row in rows.tolist()]
            message = framed(_NODE_AND_WEIGHT.pack(nodes[r], weights[r]) + self._encoded(r) for r in rows.tolist())
            n_bytes = len(message)

        # A message within this rank's share of the dense bytes is sent together with its length. If those of the others
        # then turn out to be too long, it has cost no more than this share.
        size = self._transport.size
        is_early = n_bytes * size < dense_bytes
        firsts = self._exchanged([n_bytes.to_bytes(_LENGTH_BYTES) + (message if is_early else b"")] * size)
        bytes_by_peer = {peer: int.from_bytes(first[:_LENGTH_BYTES]) for peer, first in firsts.items()}
        if not 0 < n_bytes + sum(bytes_by_peer.values()) < dense_bytes:
            return None

        late = {peer: np.empty(n, np.uint8) for peer, n in bytes_by_peer.items() if n * size >= dense_bytes}
        if late or not is_early:
            recipients = () if is_early else self._peers
            self._transport.exchange(dict.fromkeys(recipients, np.frombuffer(message, np.uint8)), late)
        return own + [
            Upload(*_NODE_AND_WEIGHT.unpack_from(entry), row=partial(self._decoded, entry[_NODE_AND_WEIGHT.size :]))
            for peer, first in firsts.items()
            for entry in unframed(late[peer].tobytes() if peer in late else first[_LENGTH_BYTES:])
        ]

    def routed(self, rows_by_rank: Sequence[Ints], values: torch.Tensor) -> torch.Tensor:
        """Send each rank its rows, and return those that arrive, rank by rank. `values` has this rank's rows."""
        own_rank = self._transport.rank
        messages = [
            b"" if rank == own_rank else framed(map(self._encoded, rows.tolist()))
            for rank, rows in enumerate(rows_by_rank)
        ]
        received = {rank: unframed(message) for rank, message in self._exchanged(messages).items() if message}
        by_rank = {rank: torch.stack([self._decoded(body) for body in bodies]) for rank, bodies in received.items()}
        by_rank[own_rank] = values[torch.from_numpy(rows_by_rank[own_rank]).to(values.device)]
        return torch.cat([by_rank[rank] for rank in sorted(by_rank)])

    def _exchanged(self, messages: Sequence[bytes]) -> dict[int, bytes]:
        """Send each peer its entry of `messages [size]`, and return theirs. Check that their requests agree."""
        return start_with_headers(self._transport, {peer: messages[peer] for peer in self._peers}, self._peers)()

    def _place_of(self, row: int) -> tuple[Packet, int]:
        block = bisect_right(self._starts, row) - 1
        return self._packets[block], row - self._starts[block]

    def _encoded(self, row: int) -> bytes:
        packet, row_in_block = self._place_of(row)
        return packet.encode(row_in_block)

    def _own_row(self, row: int) -> torch.Tensor:
        packet, row_in_block = self._place_of(row)
        return packet.dense[row_in_block].detach().clone()

    def _decoded(self, body: bytes) -> torch.Tensor:
        like = self._decoder.dense
        row = np.require(self._decoder.decode(body), requirements=["C", "W"])
        return torch.from_numpy(row).reshape(like.shape[1:]).to(like.device)


def total_of_uploads(uploads: Sequence[Upload], position: Ints, dtype: torch.dtype) -> torch.Tensor:
    """Return the weighted sum `[dim]` in the order of the tree of `sums.py`, given the `position [n]` of each node.

    Only one decoded row for each level of the tree is in memory at a time.
    """
    uploads = sorted(uploads, key=lambda upload: position[upload.node])
    total = _subtree_sum(uploads, [int(position[upload.node]) for upload in uploads], dtype)
    # The other nodes count as rows of 0.0, which turn a total of -0.0 into 0.0.
    return total.add_(0) if len(uploads) < len(position) else total


def _subtree_sum(uploads: Sequence[Upload], positions: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    if len(uploads) == 1:
        _, weight, row = uploads[0]
        term = row().to(dtype)
        return term if weight == 1 else term.mul_(torch.tensor(weight, dtype=torch.float64).to(term))
    # The two halves of the smallest subtree with all these positions differ in the highest bit that varies.
    bit = (positions[0] ^ positions[-1]).bit_length() - 1
    middle = bisect_left(positions, positions[-1] >> bit << bit)
    left = _subtree_sum(uploads[:middle], positions[:middle], dtype)
    return left.add_(_subtree_sum(uploads[middle:], positions[middle:], dtype))
