"""Weighted sums of rows on a CUDA device in one kernel; the only module that imports Triton."""

from __future__ import annotations

import torch
import triton  # pyright: ignore[reportMissingImports]
import triton.language as tl  # pyright: ignore[reportMissingImports]

NARROWEST, WIDEST = 64, 1024  # columns of one program


@triton.jit
def _sums(rows, offsets, neighbours, weights, values, out, n_rows, dim, BLOCK: tl.constexpr):  # pragma: no cover
    """Write BLOCK coordinates of one row's weighted sum over its neighbours, added left to right in float64.

    `offsets`, `neighbours` and `weights` are a CSR matrix of `n_rows` rows. Row i is summed into `out[rows[i]]`.
    The program with the number `b * n_rows + i` computes block b of the coordinates of row i.
    """
    csr_row = tl.program_id(0) % n_rows
    coordinates = (tl.program_id(0) // n_rows).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    total = tl.zeros((BLOCK,), tl.float64)
    for edge in range(tl.load(offsets + csr_row), tl.load(offsets + csr_row + 1)):
        value = tl.load(values + tl.load(neighbours + edge) * dim + coordinates, mask=coordinates < dim, other=0.0)
        total += tl.load(weights + edge) * value.to(tl.float64)
    tl.store(out + tl.load(rows + csr_row) * dim + coordinates, total.to(out.dtype.element_ty), mask=coordinates < dim)


def write_sums(
    rows: torch.Tensor,
    offsets: torch.Tensor,
    columns: torch.Tensor,
    weights: torch.Tensor,
    values: torch.Tensor,
    out: torch.Tensor,
) -> None:
    """Write `out[rows[i]] = sum_e weights[e] values[columns[e]]`, e from `offsets[i]` to `offsets[i + 1]`.

    Args:
        rows, offsets, columns: int64, contiguous.
        weights: float64, contiguous.
        values: `[m, dim]`, contiguous.
        out: `[n, dim]`, contiguous.
    """
    dim = values.shape[1]
    block = min(WIDEST, max(NARROWEST, triton.next_power_of_2(dim)))
    # One program sums one block of columns of one row. All programs lie on the first axis of the grid, because CUDA
    # allows only 65,535 on the other axes.
    n_programs = len(rows) * triton.cdiv(dim, block)
    kernel = _sums[(n_programs,)]  # pyright: ignore[reportIndexIssue]
    kernel(rows, offsets, columns, weights, values, out, len(rows), dim, BLOCK=block)  # pyright: ignore[reportArgumentType]
