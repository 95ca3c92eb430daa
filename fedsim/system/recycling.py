"""Reuses the memory of large tensors that nothing refers to any more.

The allocator returns large blocks to the system, and new pages take longer than the arithmetic on them. A simulation
changes the allocator's options instead, but the process of a training loop belongs to its user.
"""

from __future__ import annotations

import math
import weakref

import numpy as np
import torch
from numpy.typing import NDArray

LARGE = 16 << 20  # bytes from which on the allocator may not reuse a block
SPARE = 1  # number of unused blocks that are kept


class Recycler:
    """A source of uninitialised tensors. A block returns to it when the last view of its tensor has been freed."""

    def __init__(self) -> None:
        self._spare: list[NDArray[np.uint8]] = []

    def empty(self, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return a contiguous tensor like `torch.empty`."""
        size = math.prod(shape) * dtype.itemsize
        if size < LARGE or device.type != "cpu":
            return torch.empty(shape, dtype=dtype, device=device)
        block = self._spare.pop() if self._spare else None
        if block is None or len(block) != size:
            block = np.empty(size, np.uint8)
        # The storage of the tensor keeps this view alive, and all views of the tensor keep the storage alive.
        view = block[:]
        weakref.finalize(view, self._take_back, block).atexit = False
        return torch.from_numpy(view).view(dtype).view(shape)

    def _take_back(self, block: NDArray[np.uint8]) -> None:
        if len(self._spare) < SPARE:
            self._spare.append(block)
