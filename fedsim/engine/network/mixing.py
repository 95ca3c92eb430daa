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

from fedsim.system.kernels import inner_kernel, njit

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology


def _usable_cache_bytes() -> int:
    """Return how many bytes of the CPU's second-level cache the mixing kernel may fill: three quarters of its size.

    If the size is unknown, 1 MB is assumed. For caches below 1 MB, the result is 0. They would only have space for few
    columns, and reading long pieces of rows is faster.
    """
    megabyte = 1024 * 1024
    for folder in Path("/sys/devices/system/cpu/cpu0/cache").glob("index*"):
        with suppress(OSError, ValueError):
            if (folder / "level").read_text(encoding="utf-8").strip() == "2":
                kilobytes = int((folder / "size").read_text(encoding="utf-8").strip().removesuffix("K"))
                size = kilobytes * 1024
                return 3 * size // 4 if size >= megabyte else 0
    return 3 * megabyte // 4


# Columns of one pass. The sum of a row then stays in the first-level cache.
TILE = 1024
CACHE = _usable_cache_bytes()
# Columns of a pass whose sums are written directly to memory.
STREAMED_COLUMNS = 512
# Bytes that exceed every cache.
BEYOND_CACHE_BYTES = 1 << 24
# With fewer columns than this, passes over all rows take longer than they save.
MIN_PASS_COLUMNS = 64
# Rows with a length in this range, in bytes, are prefetched two rows before they are written. Otherwise this is slower.
PREFETCHED_ROW_BYTES = 384, 1280


@intrinsic
def _pointer(_context: Any, _address: Any, like: Any = None) -> Any:
    """Define the numba intrinsic `_pointer(address, like)`: a pointer to numbers of the type of the array `like`.

    numba calls this function at compile time with the types of the arguments. It expects the signature, and a function
    that emits the instructions. The address itself only arrives there, as `args[0]`.
    """
    target = types.CPointer(like.dtype)

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.inttoptr(args[0], context.get_value_type(target))

    return target(types.int64, like), code


def _emit_prefetch(builder: Any, address: Any, for_writing: bool) -> None:
    """Emit the LLVM instruction that starts to load the cache line at an integer `address`, and does not wait."""
    from llvmlite import ir

    byte_pointer = ir.IntType(8).as_pointer()
    int32 = ir.IntType(32)
    function_type = ir.FunctionType(ir.VoidType(), [byte_pointer, int32, int32, int32])
    prefetch = builder.module.declare_intrinsic("llvm.prefetch", [byte_pointer], function_type)

    # LLVM defines the meaning of these numbers.
    read_or_write = int32(1 if for_writing else 0)
    keep_in_all_caches = int32(3)
    is_data = int32(1)
    builder.call(prefetch, [builder.inttoptr(address, byte_pointer), read_or_write, keep_in_all_caches, is_data])


@intrinsic
def _fetch(_context: Any, _address: Any = None) -> Any:
    """Define the numba intrinsic `_fetch(address)`, which prefetches a cache line for reading.

    numba calls this function at compile time. It expects the signature, and a function that emits the instructions.
    """

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        _emit_prefetch(builder, address=args[0], for_writing=False)
        return context.get_dummy_value()

    return types.void(types.int64), code


@intrinsic
def _fetch_for_writing(_context: Any, _address: Any = None) -> Any:
    """Define a numba intrinsic like `_fetch`, for a cache line that will be written."""

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        _emit_prefetch(builder, address=args[0], for_writing=True)
        return context.get_dummy_value()

    return types.void(types.int64), code


@intrinsic
def _stream(_context: Any, _to: Any, _source: Any = None) -> Any:
    """Define a numba intrinsic that copies 64 bytes from one address to another, bypassing the caches.

    The target address must be a multiple of 64. numba calls this function at compile time with the types of the
    arguments, which are not needed. It expects the signature, and a function that emits the instructions.
    """
    from llvmlite import ir

    def code(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        """Emit the LLVM instructions that copy one cache line, as 8 integers of 64 bits, directly to memory."""
        line_pointer_type = ir.VectorType(ir.IntType(64), 8).as_pointer()
        to, source = (builder.inttoptr(address, line_pointer_type) for address in args)
        stored = builder.store(builder.load(source, align=1), to, align=64)
        # LLVM bypasses the caches for a store that is marked as "nontemporal" with the constant 1.
        stored.set_metadata("nontemporal", builder.module.add_metadata([ir.Constant(ir.IntType(32), 1)]))
        return context.get_dummy_value()

    return types.void(types.int64, types.int64), code


@intrinsic
def _fence(_context: Any = None) -> Any:
    """Define the numba intrinsic `_fence()`, a memory barrier after writes that have bypassed the caches.

    Other threads then see those writes before any later one. numba calls this function at compile time. It expects the
    signature, and a function that emits the instructions.
    """

    def code(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
        builder.fence("seq_cst")
        return context.get_dummy_value()

    return types.void(), code


# Rows are bare pointers, in one function: counting references to arrays would cost more than the sum of a short row.


@njit(cache=True, error_model="numpy", nogil=True)
def mix_rows(first, offsets, columns, weights, base, addresses, out):  # pragma: no cover - compiled
    """Write rows `first..first + len(out)` of `W v` to `out [count, dim]`.

    The outer loop makes one pass for every `pass_width` columns. The inner loop computes these columns of each row.
    For very large arrays, one of two flags is set. They only affect the speed, and never the sums:

    - `prefetches_input`: v exceeds all caches. Each pass loads the next pass's columns of v in advance.
    - `bypasses_caches`: `out` exceeds all caches. Each sum is formed in a buffer, and then written directly to memory.

    Args:
        offsets, columns, weights: this process's rows of W in CSR form.
        base, addresses: row j of v starts at the memory address `base + addresses[j]`. The rows of this process come
            first, and then those received from others.
    """
    dim = out.shape[1]
    itemsize = out.itemsize
    out_address = out.ctypes.data

    # With `prefetches_input`, a pass takes the largest multiple of 32 columns for which all rows of v fit into the
    # second-level cache. Each number is then loaded from memory once, not once per neighbour.
    pass_width = CACHE // (len(addresses) * itemsize) // 32 * 32
    prefetches_input = pass_width >= MIN_PASS_COLUMNS and len(addresses) * dim * itemsize > BEYOND_CACHE_BYTES
    bypasses_caches = (
        not prefetches_input and dim >= STREAMED_COLUMNS and out.shape[0] * dim * itemsize > BEYOND_CACHE_BYTES
    )
    # Without `prefetches_input`, a pass has a fixed width instead.
    if bypasses_caches:
        pass_width = STREAMED_COLUMNS
    elif not prefetches_input:
        pass_width = TILE
    streaming_buffer = np.empty(STREAMED_COLUMNS if bypasses_caches else 1, out.dtype)

    # Regardless of the flags, rows of `out` are prefetched if they have a medium length.
    if PREFETCHED_ROW_BYTES[0] <= dim * itemsize <= PREFETCHED_ROW_BYTES[1]:
        output_prefetch_bytes = dim * itemsize
    else:
        output_prefetch_bytes = 0

    for first_column in range(0, dim, pass_width):
        n_columns = min(pass_width, dim - first_column)
        column_offset = first_column * itemsize
        # In row j of v, this pass's columns start at the address `input_base + addresses[j]`.
        input_base = base + column_offset
        # These are the bytes of a row in the next pass. That pass may be narrower, or there may be none.
        input_prefetch_bytes = min(pass_width, dim - first_column - n_columns) * itemsize if prefetches_input else 0
        for row in range(out.shape[0]):
            # Step 1: prefetch, one cache line of 64 bytes at a time. In row `first + row` of v, skip this pass's
            # `n_columns` to reach those of the next pass. In `out`, take the row after the next one.
            for byte in range(0, input_prefetch_bytes, 64):
                _fetch(input_base + addresses[first + row] + n_columns * itemsize + byte)
            for byte in range(0, output_prefetch_bytes, 64):
                _fetch_for_writing(out_address + (row + 2) * dim * itemsize + byte)

            # Step 2: compute this row's weighted sum in `total`, which points to the buffer or directly into `out`.
            entry = offsets[first + row]  # the next entry of this row of the matrix
            end = offsets[first + row + 1]
            target_address = out_address + row * dim * itemsize + column_offset
            total = _pointer(streaming_buffer.ctypes.data if bypasses_caches else target_address, out)
            # Start the row's sum with five terms (as in a torus or a 4-regular graph), with its only three (as in a
            # ring), or with 0. This is unrolled for speed: a, b, c, d and e point to this pass's columns of rows of v.
            if entry + 5 <= end:
                a = _pointer(input_base + addresses[columns[entry]], out)
                b = _pointer(input_base + addresses[columns[entry + 1]], out)
                c = _pointer(input_base + addresses[columns[entry + 2]], out)
                d = _pointer(input_base + addresses[columns[entry + 3]], out)
                e = _pointer(input_base + addresses[columns[entry + 4]], out)
                _write_five(
                    n_columns,
                    total,
                    a,
                    b,
                    c,
                    d,
                    e,
                    weights[entry],
                    weights[entry + 1],
                    weights[entry + 2],
                    weights[entry + 3],
                    weights[entry + 4],
                )
                entry += 5
            elif entry + 3 == end:
                a = _pointer(input_base + addresses[columns[entry]], out)
                b = _pointer(input_base + addresses[columns[entry + 1]], out)
                c = _pointer(input_base + addresses[columns[entry + 2]], out)
                _write_three(n_columns, total, a, b, c, weights[entry], weights[entry + 1], weights[entry + 2])
                entry += 3
            else:
                _clear(n_columns, total)
            # Add the remaining terms, four at a time and then singly.
            while entry + 4 <= end:
                a = _pointer(input_base + addresses[columns[entry]], out)
                b = _pointer(input_base + addresses[columns[entry + 1]], out)
                c = _pointer(input_base + addresses[columns[entry + 2]], out)
                d = _pointer(input_base + addresses[columns[entry + 3]], out)
                _add_four(
                    n_columns,
                    total,
                    a,
                    b,
                    c,
                    d,
                    weights[entry],
                    weights[entry + 1],
                    weights[entry + 2],
                    weights[entry + 3],
                )
                entry += 4
            while entry < end:
                _add(n_columns, total, _pointer(input_base + addresses[columns[entry]], out), weights[entry])
                entry += 1

            # Step 3: if the sum is in the buffer, copy it to `out`.
            if bypasses_caches:
                _stream_to_memory(streaming_buffer, n_columns, target_address)
    if bypasses_caches:
        # Other threads must see the direct writes to memory before any later write.
        _fence()


@inner_kernel(error_model="numpy")
def _stream_to_memory(piece, count, target_address):  # pragma: no cover - compiled
    """Copy `count` numbers of `piece` to a memory address, bypassing the caches where possible.

    Only whole cache lines (64 bytes) of the target can go directly to memory. They get `piece[lines_begin:lines_end]`.
    The numbers before and after them are copied one by one.

    For example, take 20 numbers of 8 bytes and the address 16. The next line starts 48 bytes later, so `lines_begin`
    is 6. The remaining 14 numbers fill one whole line of 8 numbers, so `lines_end` is 14.
    """
    itemsize = piece.itemsize
    source_address = piece.ctypes.data
    target_pointer = _pointer(target_address, piece)
    # This is (bytes up to the next start of a line) // itemsize.
    lines_begin = min(count, ((-target_address) % 64) // itemsize)
    # This adds (remaining bytes, rounded down to a multiple of 64) // itemsize.
    lines_end = lines_begin + (((count - lines_begin) * itemsize) // 64 * 64) // itemsize
    for i in range(lines_begin):
        target_pointer[i] = piece[i]
    for byte_offset in range(lines_begin * itemsize, lines_end * itemsize, 64):
        _stream(target_address + byte_offset, source_address + byte_offset)
    for i in range(lines_end, count):
        target_pointer[i] = piece[i]


@inner_kernel(error_model="numpy")
def _clear(count, total):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = 0.0


@inner_kernel(error_model="numpy")
def _write_five(count, total, a, b, c, d, e, wa, wb, wc, wd, we):  # pragma: no cover - compiled
    """Write the weighted sum `wa a + ... + we e` of `count` columns to `total`, added from left to right."""
    for i in range(count):
        total[i] = ((((0.0 + wa * a[i]) + wb * b[i]) + wc * c[i]) + wd * d[i]) + we * e[i]


@inner_kernel(error_model="numpy")
def _write_three(count, total, a, b, c, wa, wb, wc):  # pragma: no cover - compiled
    """Write the weighted sum `wa a + wb b + wc c` to `total`, with the same bits as adding each term to zeros.

    So the sum starts from 0.0, which turns a negative zero into 0.0, and is rounded to the type of `total` after every
    term. The inputs are read first, because the compiler must assume that a write to `total` could change them.
    """
    for i in range(count):
        x = a[i]
        y = b[i]
        z = c[i]
        total[i] = 0.0 + wa * x
        total[i] = total[i] + wb * y
        total[i] = total[i] + wc * z


@inner_kernel(error_model="numpy")
def _add_four(count, total, a, b, c, d, wa, wb, wc, wd):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = (((total[i] + wa * a[i]) + wb * b[i]) + wc * c[i]) + wd * d[i]


@inner_kernel(error_model="numpy")
def _add(count, total, a, wa):  # pragma: no cover - compiled
    for i in range(count):
        total[i] = total[i] + wa * a[i]


def by_position(matrix: Any, topology: Topology) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.float64]]:
    """Renumber a sparse matrix from node numbers to positions, and return it as CSR `(offsets, columns, weights)`.

    A node's position is its index in the order in which nodes are stored. The columns of each row are ascending.
    """
    from scipy.sparse import csr_array

    by_node = csr_array(matrix)
    n = topology.n
    n_entries_by_node = np.diff(by_node.indptr)
    # Find the new row and the new column of every stored entry.
    rows = np.repeat(topology.position, n_entries_by_node)
    columns = topology.position[by_node.indices]
    order = np.argsort(rows * n + columns)  # by row, and then by column
    offsets = np.concatenate([[0], np.cumsum(np.bincount(rows, minlength=n))])
    weights = by_node.data[order].astype(np.float64)
    return offsets, columns[order], weights
