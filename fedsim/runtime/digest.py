"""The digest of a run. Equal digests mean that final states and counts are identical bit for bit."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.client_rows import Kept
from fedsim.engine.row_blocks import RowBlocks


def digest(state: Mapping[str, NDArray], hashes: Mapping[str, NDArray[np.uint8]], counts: Mapping[str, int]) -> str:
    """Return the SHA-256 of the state and the counts. Each array contributes its name, type, row shape and values.

    Counts that are 0 are left out, so that digests stay the same if a later version adds new counts.

    Args:
        state: arrays by name. For those in `hashes`, only the type and the shape of a row are used.
        hashes: for each array with one row per node, the hashes of the rows `[n, 32]` (uint8), by node number.
        counts: cumulative counts by name.
    """
    sha256 = hashlib.sha256()
    for name in sorted(state):
        array = np.asarray(state[name])
        row_shape = array.shape[1:]
        sha256.update(f"{name}|{array.dtype.str}|{row_shape}|".encode())
        has_row_per_node = name in hashes
        sha256.update(hashes[name].tobytes() if has_row_per_node else np.ascontiguousarray(array).data)
    nonzero_counts = {name: count for name, count in sorted(counts.items()) if count}
    sha256.update(json.dumps(nonzero_counts).encode())
    return sha256.hexdigest()


def row_hashes(rows: NDArray | Kept | RowBlocks, count: int) -> NDArray[np.uint8]:
    """Return the SHA-256 of each of `count` rows, as bytes `[count, 32]`."""
    if isinstance(rows, RowBlocks):
        return rows.of_each_row(lambda block: row_hashes(block.numpy(force=True), len(block)))
    if isinstance(rows, Kept):
        return _hashes_of_sparse_rows(rows, count)
    hashes = b"".join(hashlib.sha256(np.ascontiguousarray(row).data).digest() for row in rows)
    return np.frombuffer(hashes, np.uint8).reshape(count, 32)


def _hashes_of_sparse_rows(kept: Kept, count: int) -> NDArray[np.uint8]:
    """Return `row_hashes` for a field that stores only the rows that were written, and one default for all others."""
    written_indices, written_rows, default_row = kept.at, kept.rows, kept.others
    all_were_written = len(written_indices) == count
    if all_were_written:
        # The indices are ascending, so the rows are already in their order.
        return row_hashes(written_rows, count)
    hashes = row_hashes(default_row, 1).repeat(count, axis=0)
    hashes[written_indices] = row_hashes(written_rows, len(written_indices))
    return hashes


def sample_of(field: NDArray | Kept | RowBlocks) -> NDArray:
    """Return a plain array as it is, and for a field in another form one row with its type and shape.

    That row is enough for `digest`, which gets the values of such a field from `row_hashes`.
    """
    if isinstance(field, RowBlocks):
        first_row = field.between(0, 1)
        return first_row.numpy(force=True)
    if isinstance(field, Kept):
        return field.others  # the default row `[1, ...]`, which stands for all rows that were never written
    return field


def combined(digests: Iterable[str]) -> str:
    """Return the digest of a study from the digests of its runs, in order."""
    return hashlib.sha256("".join(digests).encode()).hexdigest()
