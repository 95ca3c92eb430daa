"""Weighted sums of rows on an accelerator, by one kernel if Triton is available, and otherwise by torch operations."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch

from fedsim.engine.communication.halo import Csr, Ints
from fedsim.errors import FedsimWarning


@dataclass(frozen=True)
class Passes:
    """Some rows of a sparse matrix. Pass p adds the p-th neighbour of all rows that have at least p neighbours.

    Attributes:
        rows: numbers of the rows, most neighbours first.
        passes: for each pass, columns and weights of its rows, which are the first ones.
    """

    rows: torch.Tensor
    passes: list[tuple[torch.Tensor, torch.Tensor]]

    @staticmethod
    def of(csr: Csr, rows: Ints, device: torch.device) -> Passes:
        """Split some rows of a CSR matrix into passes: pass p has the p-th entry of every row that has one.

        Each pass is a pair of column numbers and weights on the device, so one torch operation can add it for all rows.
        """
        offsets, columns, weights = csr
        rows = _sorted_by_falling_degree(offsets, rows)
        counts = offsets[rows + 1] - offsets[rows]
        passes = []
        for p in range(int(counts.max(initial=0))):
            # The rows are sorted by their number of neighbours, so those with more than p come first.
            rows_in_pass = rows[: np.count_nonzero(counts > p)]
            entries = offsets[rows_in_pass] + p
            passes.append((_to_device(columns[entries], device), _to_device(weights[entries], device)))
        return Passes(_to_device(rows, device), passes)

    def write(self, out: torch.Tensor, values: torch.Tensor) -> None:
        """Compute the rows `self.rows` of the sparse matrix times `values [m, dim]`, and write them to `out`."""
        total = values.new_zeros(len(self.rows), values.shape[1])
        for columns, weights in self.passes:
            # A pass adds one entry to each row that has any left. These rows come first, since they are the longest.
            total[: len(columns)] += weights.to(values.dtype)[:, None] * values[columns]
        out[self.rows] = total


@dataclass(frozen=True)
class Fused:
    """The same rows for one kernel, which sums in float64 as the CPU does.

    Attributes:
        rows: numbers of the rows, most neighbours first.
        offsets, columns, weights: these rows in CSR form, in this order.
    """

    rows: torch.Tensor
    offsets: torch.Tensor
    columns: torch.Tensor
    weights: torch.Tensor

    @staticmethod
    def of(csr: Csr, rows: Ints, device: torch.device) -> Fused:
        """Copy some rows of a CSR matrix to the device, for a single kernel that computes all their weighted sums.

        The rows are reordered, so that those with the most entries come first.
        """
        offsets, columns, weights = csr
        rows = _sorted_by_falling_degree(offsets, rows)
        counts = offsets[rows + 1] - offsets[rows]
        new_offsets = np.r_[0, np.cumsum(counts)]
        # Find the index of each copied entry in the whole matrix. If a row starts at entry 7 there and at entry 2 in
        # the copy, all its entries are shifted by 5.
        shift_by_row = offsets[rows] - new_offsets[:-1]
        entries = np.arange(new_offsets[-1]) + np.repeat(shift_by_row, counts)
        return Fused(*(_to_device(part, device) for part in (rows, new_offsets, columns[entries], weights[entries])))

    def write(self, out: torch.Tensor, values: torch.Tensor) -> None:
        """Compute the rows `self.rows` of the sparse matrix times `values [m, dim]`, and write them to `out [n, dim]`.

        Both tensors must be contiguous. The entries of a row are added from left to right.
        """
        from fedsim.engine.communication.triton_sums import write_sums

        if len(self.rows):
            write_sums(self.rows, self.offsets, self.columns, self.weights, values, out)


@cache
def can_fuse(device: torch.device) -> bool:
    """Return whether rows can be mixed by a single Triton kernel on this device.

    Triton must be installed, and needs a C compiler.
    """
    if device.type != "cuda":
        return False
    one = torch.ones(1, 1, dtype=torch.float64, device=device)
    try:
        # A trial with the matrix [[1]] makes Triton compile.
        offsets, columns, weights = np.arange(2), np.zeros(1, np.int64), np.ones(1)
        trial = Fused.of(csr=(offsets, columns, weights), rows=np.zeros(1, np.int64), device=device)
        trial.write(out=one, values=one)
    # The error may come from the C compiler or from Triton, or the device may be unknown.
    except Exception as error:
        warnings.warn(
            f"mixing on {device} is slower than necessary, because Triton does not work ({error})",
            FedsimWarning,
            stacklevel=2,
        )
        return False
    return True


def _sorted_by_falling_degree(offsets: Ints, rows: Ints) -> Ints:
    """Return these rows of a CSR matrix, sorted so that those with the most entries come first."""
    n_entries = offsets[rows + 1] - offsets[rows]
    return rows[np.argsort(-n_entries, kind="stable")]


def _to_device(part: np.ndarray, device: torch.device) -> torch.Tensor:
    return torch.from_numpy(part).to(device)
