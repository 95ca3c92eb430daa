"""Reuses the memory of large tensors that nothing refers to any more.

The allocator returns large blocks to the system, and new pages take longer than the arithmetic on them. A simulation
changes the allocator's options instead, but the process of a training loop belongs to its user.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

LARGE = 16 << 20  # bytes from which on the allocator may not reuse a block
SPARE = 4  # number of unused blocks that are kept

_ACTIVE: ContextVar[Recycler | None] = ContextVar("recycler", default=None)


class Recycler:
    """A source of uninitialised arrays. A block returns to it when the last view of its array has been freed."""

    def __init__(self) -> None:
        self._spare: list[NDArray[np.uint8]] = []

    def empty(self, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return a contiguous tensor like `torch.empty`."""
        size = math.prod(shape) * dtype.itemsize
        if size < LARGE or device.type != "cpu":
            return torch.empty(shape, dtype=dtype, device=device)
        return torch.from_numpy(self.block(size)).view(dtype).view(shape)

    def block(self, size: int) -> NDArray[np.uint8]:
        """Return an uninitialised array of `size` bytes, which reuses a spare block of this size if there is one.

        The memory becomes a spare block again when the array and all its views have been freed.
        """
        for place in reversed(range(len(self._spare))):
            if len(self._spare[place]) == size:
                return self._lend(self._spare.pop(place))
        del self._spare[:1]  # The oldest block makes room for the new one.
        return self._lend(np.empty(size, np.uint8))

    def _lend(self, block: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return a second array on the memory of `block`. When that array is freed, `_take_back` gets the block."""
        # `frombuffer` makes every view of `lent` keep `lent` alive. With `lent = block[:]`, views would only keep
        # `block` alive, and the block could be taken back while they still use it.
        lent = np.frombuffer(block.data, np.uint8)
        finaliser = weakref.finalize(lent, _take_back, weakref.ref(self), block)
        finaliser.atexit = False  # Nothing needs recycling when the process ends.
        return lent

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Return a context in which `empty_array` uses this source, in the current thread."""
        token = _ACTIVE.set(self)
        try:
            yield
        finally:
            _ACTIVE.reset(token)


def _take_back(owner: weakref.ref[Recycler], block: NDArray[np.uint8]) -> None:
    """Keep a block that is no longer in use for its recycler, which stores at most `SPARE` blocks.

    Python calls this when the array that `Recycler.block` has returned is freed. `owner` is a weak reference, so that
    this array does not keep the recycler and its spare blocks alive.
    """
    recycler = owner()  # None if the recycler has been freed
    if recycler is not None and len(recycler._spare) < SPARE:
        recycler._spare.append(block)


def empty_array(shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
    """Return an array like `np.empty`. A large one has recycled memory if a `Recycler` is serving."""
    recycler = _ACTIVE.get()
    if recycler is None:
        return np.empty(shape, dtype)
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size < LARGE:
        return np.empty(shape, dtype)
    return recycler.block(size).view(dtype).reshape(shape)
