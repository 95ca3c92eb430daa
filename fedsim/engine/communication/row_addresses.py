"""Rows by their addresses in memory. They may be in several blocks, or in buffers of received messages."""

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic
from numpy.typing import NDArray

from fedsim.system.kernels import njit


def addresses_of(array: NDArray) -> NDArray[np.int64]:
    """Return the address of each row of a C-contiguous array `[rows, ...]`."""
    return array.ctypes.data + np.arange(len(array), dtype=np.int64) * array.strides[0]


@intrinsic
def _copy(_context: Any, _to: Any, _from: Any, _count: Any = None) -> Any:
    """Define the numba intrinsic `_copy(target_address, source_address, n_bytes)`, which is a `memcpy`.

    numba calls this function at compile time with the types of the arguments, which are not needed. It expects the
    signature, and a function that emits the instructions.
    """

    def emit(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        target_address, source_address, n_bytes = args
        byte_pointer = ir.IntType(8).as_pointer()
        target = builder.inttoptr(target_address, byte_pointer)
        source = builder.inttoptr(source_address, byte_pointer)
        cgutils.raw_memcpy(builder, target, source, n_bytes, 1)
        return context.get_dummy_value()

    return types.void(types.int64, types.int64, types.int64), emit


@njit(cache=True, nogil=True)
def copy_rows(places, width, target):  # pragma: no cover - compiled
    """Gather scattered rows of `width` bytes into one contiguous array.

    `places [rows]` has the memory address of each row, and `target` is the address of the array. Rows that are already
    adjacent in memory are copied together.
    """
    begin = 0
    while begin < len(places):
        end = begin + 1
        while end < len(places) and places[end] == places[end - 1] + width:
            end += 1
        _copy(target + begin * width, places[begin], (end - begin) * width)
        begin = end
