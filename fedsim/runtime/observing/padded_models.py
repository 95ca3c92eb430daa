"""The stored models of `router_replay`, which have a slot for the biases of every host.

A run observes the rows `[slot of host 0 | own biases | rest]`. Its files have `[slot of host 0 | slot of host 1 | ... |
rest]`, where a host only fills its own slot. The zeros of all hosts grow like n^2, so they are never built or written.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.files import whole
from fedsim.parallel.collectives import gather_rows

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout


def padded_width(observed_width: int, slot: int, n: int) -> int:
    """Return the length of a stored model, if a slot has `slot` numbers."""
    return observed_width + (n - 2) * slot


def padded_mean(mean: NDArray, terms: NDArray, slot: int, layout: Layout) -> NDArray | None:
    """Return the mean of the stored models on rank 0, given the observed mean and this rank's `terms` of it."""
    biases = gather_rows(terms[:, slot : 2 * slot], layout)
    if biases is None:
        return None
    return np.concatenate([biases[layout.topology.position].ravel(), mean[2 * slot :]])


def write_padded_rows(file: Path, rows: NDArray, order: NDArray[np.int64], slot: int) -> None:
    """Write the stored models of the observed `rows[order]` as a NumPy file, with holes for the empty slots."""
    n = len(order)
    width = padded_width(rows.shape[1], slot, n)
    header = {"descr": rows.dtype.str, "fortran_order": False, "shape": (n, width)}
    with whole(file) as opened:
        np.lib.format.write_array_header_1_0(opened, header)
        start = opened.tell()
        for node, position in enumerate(order):
            _, biases, rest = np.split(rows[position], [slot, 2 * slot])
            for column, values in ((node * slot, biases), (n * slot, rest)):
                opened.seek(start + (node * width + column) * rows.itemsize)
                opened.write(values.tobytes())
