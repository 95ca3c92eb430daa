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
    """Return the SHA-256 over names, types, shapes, per-row hashes in node order, shared values and counts.

    Counts that are 0 are left out, so that digests stay the same if a later version adds new counts.

    Args:
        state: arrays by name. For those in `hashes`, only the type and the shape of a row are used.
        hashes: for each array with one row per node, the hashes of the rows `[n, 32]` (uint8), by node number.
        counts: cumulative counts by name.
    """
    sha256 = hashlib.sha256()
    for name in sorted(state):
        array = np.ascontiguousarray(state[name])
        sha256.update(f"{name}|{array.dtype.str}|{array.shape[1:]}|".encode())
        sha256.update(hashes[name].tobytes() if name in hashes else array.data)
    nonzero_counts = {name: count for name, count in sorted(counts.items()) if count}
    sha256.update(json.dumps(nonzero_counts).encode())
    return sha256.hexdigest()


def row_hashes(rows: NDArray | Kept | RowBlocks, count: int) -> NDArray[np.uint8]:
    """Return the SHA-256 of each of `count` rows, `[count, 32]`.

    The rows are an array, or `RowBlocks` that are hashed block by block, or the sparse form `Kept`. That form stores
    `.rows` for the row numbers `.at`, and one row `.others` that all remaining ones share.
    """
    if isinstance(rows, RowBlocks):
        return rows.of_each_row(lambda block: row_hashes(block.numpy(force=True), len(block)))
    if isinstance(rows, Kept):
        if len(rows.at) == count:
            return row_hashes(rows.rows, count)
        of_all = row_hashes(rows.others, 1).repeat(count, axis=0)
        of_all[rows.at] = row_hashes(rows.rows, len(rows.at))
        return of_all
    hashes = b"".join(hashlib.sha256(np.ascontiguousarray(row).data).digest() for row in rows)
    return np.frombuffer(hashes, np.uint8).reshape(count, 32)


def sample_of(field: NDArray | Kept | RowBlocks) -> NDArray:
    """Return a field's array for `digest`. For rows, it only needs their type and shape."""
    if isinstance(field, RowBlocks):
        return field.between(0, 1).numpy(force=True)
    return field.others if isinstance(field, Kept) else field


def combined(digests: Iterable[str]) -> str:
    """Return the digest of a study from the digests of its runs, in order."""
    return hashlib.sha256("".join(digests).encode()).hexdigest()
