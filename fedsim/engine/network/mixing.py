"""Weighted sums over neighbours: `out_i = sum_j w_ij v_j`, left to right in ascending position.

Rows are given by their addresses in memory, so that they may be in several blocks, or in buffers of received messages.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numba import types
from numba.extending import intrinsic
from numpy.typing import NDArray

from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology


def _second_level_cache() -> int:
    """Return the number of bytes of the second-level cache to use for rows. By default, it is three quarters of 1 MB.

    Caches below 1 MB are not used. They would only have space for few columns, and reading long pieces of rows is
    faster.
    """
    for place in Path("/sys/devices/system/cpu/cpu0/cache").glob("index*"):
        with suppress(OSError, ValueError):
            if (place / "level").read_text(encoding="utf-8").strip() == "2":
                size = int((place / "size").read_text(encoding="utf-8").strip().removesuffix("K")) << 10
                return 3 * size // 4 if size >= 1 << 20 else 0
    return 3 << 18


# Columns of one pass. The sum of a row then stays in the first-level cache.
TILE = 1024
CACHE = _second_level_cache()
# Columns of a pass whose sums are written directly to memory.
STREAMED = 512
# Bytes that exceed every cache.
LARGE = 1 << 24
# With fewer columns than this, passes over all rows take longer than they save.
NARROW = 64
# Rows with a length in this range, in bytes, are prefetched two rows before they are written. Otherwise this is slower.
CLAIMED = 384, 1280


@intrinsic
def _pointer(_context: Any, _address: Any, like: Any = None) -> Any:
    """Return a pointer to numbers of the type of `like` at an address."""
    target = types.CPointer(like.dtype)

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.inttoptr(args[0], context.get_value_type(target))

    return target(types.int64, like), code


def _prefetch(write: int) -> Any:
    """Return an instruction that loads a cache line for reading or writing, without waiting for it."""

    @intrinsic
    def fetch(_context: Any, _address: Any = None) -> Any:
        from llvmlite import ir

        def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
            place = ir.IntType(8).as_pointer()
            number = ir.IntType(32)
            kind = ir.FunctionType(ir.VoidType(), [place, number, number, number])
            prefetch = builder.module.declare_intrinsic("llvm.prefetch", [place], kind)
            # The last two arguments say: keep the line in all caches, and it holds data.
            builder.call(prefetch, [builder.inttoptr(args[0], place), number(write), number(3), number(1)])
            return context.get_dummy_value()

        return types.void(types.int64), code

    return fetch


_fetch, _fetch_for_writing = _prefetch(0), _prefetch(1)


@intrinsic
def _stream(_context: Any, _to: Any, _source: Any = None) -> Any:
    """Copy a cache line to another address without using the caches. The target must be a multiple of 64."""
    from llvmlite import ir

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        line = ir.VectorType(ir.IntType(64), 8).as_pointer()
        to, source = (builder.inttoptr(address, line) for address in args)
        stored = builder.store(builder.load(source, align=1), to, align=64)
        stored.set_metadata("nontemporal", builder.module.add_metadata([ir.Constant(ir.IntType(32), 1)]))
        return context.get_dummy_value()

    return types.void(types.int64, types.int64), code


@intrinsic
def _fence(_context: Any = None) -> Any:
    """Make the values of `_stream` visible to other threads before any later write."""

    def code(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
        builder.fence("seq_cst")
        return context.get_dummy_value()

    return types.void(), code


# Rows are bare pointers, in one function: counting references to arrays would cost more than the sum of a short row.


@njit(cache=True, error_model="numpy", nogil=True)
def mix_rows(first, offsets, columns, weights, base, addresses, out):  # pragma: no cover - compiled
    """Write rows `first..first + len(out)` of `W v` to `out [count, dim]`.

    `offsets`, `columns` and `weights` are the CSR rows of this process. `addresses [rows + ghosts]` has the start of
    each row of v, relative to `base`.

    If v is large, the sums are computed for a few columns at a time, so that these columns of all rows fit into the
    second-level cache. Each number is then loaded from memory once, not once per neighbour. If this cache is too small,
    the sums are computed for pieces of rows, and written directly to memory. The loops add five neighbours at once, as
    in a torus or a 4-regular graph, then four, then one. Rows with three neighbours, as in a ring, need a single pass.
    """
    dim = out.shape[1]
    size = out.itemsize
    written = out.ctypes.data
    # `tile` is the number of columns per pass: at first, the largest multiple of 32 for which all rows fit the cache.
    tile = CACHE // (len(addresses) * size) // 32 * 32
    # There are three modes. With `ahead`, the next columns are loaded while the current ones are summed. With
    # `streams`, the sums bypass the caches. Otherwise, the passes have a fixed width.
    ahead = tile >= NARROW and len(addresses) * dim * size > LARGE
    streams = not ahead and dim >= STREAMED and out.shape[0] * dim * size > LARGE
    if streams:
        tile = STREAMED
    elif not ahead:
        tile = TILE
    # Part of a sum that is then written directly to memory.
    piece = np.empty(STREAMED if streams else 1, out.dtype)
    # For rows of a length within `CLAIMED`, the output two rows ahead is loaded into the cache for writing.
    if CLAIMED[0] <= dim * size <= CLAIMED[1]:
        claimed_bytes = dim * size
    else:
        claimed_bytes = 0
    for start in range(0, dim, tile):
        n = min(tile, dim - start)
        shift = start * size
        begin = base + shift
        prefetched_bytes = min(tile, dim - start - n) * size if ahead else 0
        for row in range(out.shape[0]):
            for line in range(0, prefetched_bytes, 64):
                _fetch(begin + addresses[first + row] + n * size + line)
            for line in range(0, claimed_bytes, 64):
                _fetch_for_writing(written + (row + 2) * dim * size + line)
            p = offsets[first + row]
            end = offsets[first + row + 1]
            target = written + row * dim * size + shift
            total = _pointer(piece.ctypes.data if streams else target, out)
            if p + 5 <= end:
                a = _pointer(begin + addresses[columns[p]], out)
                b = _pointer(begin + addresses[columns[p + 1]], out)
                c = _pointer(begin + addresses[columns[p + 2]], out)
                d = _pointer(begin + addresses[columns[p + 3]], out)
                e = _pointer(begin + addresses[columns[p + 4]], out)
                _write_five(
                    n, total, a, b, c, d, e, weights[p], weights[p + 1], weights[p + 2], weights[p + 3], weights[p + 4]
                )
                p += 5
            elif p + 3 == end:
                a = _pointer(begin + addresses[columns[p]], out)
                b = _pointer(begin + addresses[columns[p + 1]], out)
                c = _pointer(begin + addresses[columns[p + 2]], out)
                _write_three(n, total, a, b, c, weights[p], weights[p + 1], weights[p + 2])
                p += 3
            else:
                _clear(n, total)
            while p + 4 <= end:
                a = _pointer(begin + addresses[columns[p]], out)
                b = _pointer(begin + addresses[columns[p + 1]], out)
                c = _pointer(begin + addresses[columns[p + 2]], out)
                d = _pointer(begin + addresses[columns[p + 3]], out)
                _add_four(n, total, a, b, c, d, weights[p], weights[p + 1], weights[p + 2], weights[p + 3])
                p += 4
            while p < end:
                _add(n, total, _pointer(begin + addresses[columns[p]], out), weights[p])
                p += 1
            if streams:
                _stream_to_memory(piece, n, target)
    if streams:
        _fence()


@njit(error_model="numpy")
def _stream_to_memory(piece, count, target):  # pragma: no cover - compiled
    """Copy `count` numbers to the target. Complete cache lines are written directly to memory."""
    size = piece.itemsize
    source = piece.ctypes.data
    total = _pointer(target, piece)
    # The numbers from `first` to `last` fill whole lines of 64 bytes. Those around them are copied singly.
    first = min(count, -target % 64 // size)
    last = first + (count - first) * size // 64 * 64 // size
    for i in range(first):
        total[i] = piece[i]
    for line in range(first * size, last * size, 64):
        _stream(target + line, source + line)
    for i in range(last, count):
        total[i] = piece[i]


@njit(error_model="numpy")
def _clear(count, total):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = 0.0


@njit(error_model="numpy")
def _write_five(count, total, a, b, c, d, e, wa, wb, wc, wd, we):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = ((((0.0 + wa * a[i]) + wb * b[i]) + wc * c[i]) + wd * d[i]) + we * e[i]


@njit(error_model="numpy")
def _write_three(count, total, a, b, c, wa, wb, wc):  # pragma: no cover - compiled
    """Write the sum of three rows, rounded after every term as by `_add`."""
    for i in range(count):
        x = a[i]
        y = b[i]
        z = c[i]
        total[i] = 0.0 + wa * x
        total[i] = total[i] + wb * y
        total[i] = total[i] + wc * z


@njit(error_model="numpy")
def _add_four(count, total, a, b, c, d, wa, wb, wc, wd):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = (((total[i] + wa * a[i]) + wb * b[i]) + wc * c[i]) + wd * d[i]


@njit(error_model="numpy")
def _add(count, total, a, wa):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = total[i] + wa * a[i]


def by_position(matrix: Any, topology: Topology) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.float64]]:
    """Convert a sparse matrix over node numbers to CSR format over positions, with ascending columns."""
    from scipy.sparse import csr_array

    by_node = csr_array(matrix)
    n = topology.n
    rows = np.repeat(topology.position, np.diff(by_node.indptr))
    columns = topology.position[by_node.indices]
    order = np.argsort(rows * n + columns)
    offsets = np.concatenate([[0], np.cumsum(np.bincount(rows, minlength=n))])
    return offsets, columns[order], by_node.data[order].astype(np.float64)
