"""Packets of values on an accelerator. Only the rows that are sent to another process are copied to the CPU."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import groupby

import torch
from numpy.typing import NDArray

from fedsim.compression.packets import Body, Ints


class DevicePacket(Body):
    """Compressed rows on a device.

    Args:
        dense: the decompressed values, `[rows, dim]`.
        lengths: the encoded length of each row.
        of_row: returns the packet of one row on the CPU. Its `dense` only needs the right shape and type.
    """

    def __init__(self, dense: torch.Tensor, lengths: Ints, of_row: Callable[[int], Body]) -> None:
        self.dense = dense
        self._lengths = lengths
        self._of_row = of_row

    def lengths(self) -> Ints:
        return self._lengths

    def encode(self, row: int) -> bytes:
        return self._of_row(row).encode(0)

    def decode(self, body: bytes) -> NDArray:
        return self._decoder.decode(body)

    @cached_property
    def _decoder(self) -> Body:
        return self._of_row(0)


def blank_row(dense: torch.Tensor) -> torch.Tensor:
    """Return a row on the CPU with the shape and the type of those of `dense`, which takes no memory."""
    return torch.zeros(1, 1, dtype=dense.dtype).expand(1, dense.shape[1])


def largest_places(v: torch.Tensor, kept: Sequence[tuple[int, int]]) -> torch.Tensor:
    """Return the places of the k largest magnitudes in every block `(size, k)` of `v [rows, dim]`, in ascending order.

    As on the CPU, nan is the largest magnitude, and the first of equal entries are kept.
    """
    parts = []
    begin = 0
    for (size, k), alike in groupby(kept):
        count = len(list(alike))
        blocks = v[:, begin : begin + size * count].reshape(len(v), count, size)
        magnitude = blocks.abs().nan_to_num_(nan=torch.inf, posinf=torch.inf)
        least = magnitude.topk(k, dim=2, sorted=False).values.amin(dim=2, keepdim=True)
        # Larger entries come first, and then the equal ones from the left.
        order = torch.arange(size, 0, -1, dtype=torch.int32 if size < 1 << 30 else torch.int64, device=v.device)
        priority = torch.where(magnitude > least, size + 1, order * (magnitude == least))
        places = priority.topk(k, dim=2, sorted=False).indices.sort(dim=2).values
        starts = begin + size * torch.arange(count, device=v.device)
        parts.append((places + starts[:, None]).flatten(1))
        begin += size * count
    return torch.cat(parts, dim=1)


def support_lengths(places: torch.Tensor, dim: int) -> Ints:
    """Return the bytes that a `SparsePacket` needs for the places of each row."""
    gaps = places.diff(dim=1, prepend=places.new_full((len(places), 1), -1)) - 1
    further_bytes = torch.stack([(gaps >= 1 << bits).sum(dim=1) for bits in (7, 14, 21, 28, 35)]).sum(dim=0)
    return (places.shape[1] + further_bytes).clamp(max=-(-dim // 8)).cpu().numpy()
