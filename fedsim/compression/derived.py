"""Packets that are made from other packets, and still reach other processes in their compressed form."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.compression.packets import Body, Decoded, Ints, raw
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.api.requests import Packet

_AS_PACKET, _AS_VALUES = b"p", b"v"


class Coded(Body):
    """Rows `[rows, dim]` that count with given lengths, and the two functions of their codec."""

    def __init__(
        self, dense: torch.Tensor, lengths: Ints, encode: Callable[[int], bytes], decode: Callable[[bytes], NDArray]
    ) -> None:
        self.dense = dense
        self._lengths = lengths
        self._encode = encode
        self._decode = decode

    def lengths(self) -> Ints:
        return self._lengths

    def encode(self, row: int) -> bytes:
        return self._encode(row)

    def decode(self, body: bytes) -> NDArray:
        return self._decode(body)


class Altered(Decoded):
    """Rows that cost as much as those of a packet, but may differ from them, for example after an attack.

    A row is sent as the packet's body if this decodes to exactly the row. Otherwise, its values are sent.

    Args:
        origin: a row `[dim]` that all processes have, and add to the decoded body.
    """

    def __init__(self, dense: torch.Tensor, packet: Packet, origin: torch.Tensor | None = None) -> None:
        super().__init__(dense, packet.lengths())
        self._packet = packet
        self._origin = origin

    def encode(self, row: int) -> bytes:
        """Return a letter for the form of the row, and then its values, or its checksum and the packet's body."""
        expected = raw(self.dense[row])
        try:
            body = self._packet.encode(row)
            if self._row_of(body).tobytes() == expected:
                return _AS_PACKET + _checksum(expected) + body
        except Exception:  # A custom packet may lack a codec, which a single process never calls.
            pass
        return _AS_VALUES + super().encode(row)

    def decode(self, body: bytes) -> NDArray:
        if body.startswith(_AS_VALUES):
            return super().decode(body[1:])
        row = self._row_of(body[5:])
        if _checksum(row.tobytes()) != body[1:5]:
            raise RunError(
                "algorithm: a packet decodes to other numbers in another process. Use the same compressor for all"
                " nodes, or describe the message with Packed"
            )
        return row

    def _row_of(self, body: bytes) -> NDArray:
        row = np.asarray(self._packet.decode(body))
        return row if self._origin is None else (self._origin.cpu() + torch.tensor(row)).numpy()


def _checksum(values: bytes) -> bytes:
    return zlib.crc32(values).to_bytes(4)
