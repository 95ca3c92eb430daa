"""Gradients and losses of many rows in one call, by `torch.func.vmap` or by compiled linear layers.

The network must use no random numbers, and change no buffers. `row_gradients.py` decides whether it may use this.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import torch
from torch.func import grad_and_value, vmap

from fedsim.api.rows import empty_rows
from fedsim.problems.networks.dense_rows import DenseRows
from fedsim.problems.networks.feeds import Feed
from fedsim.problems.networks.layout import ModelLayout
from fedsim.problems.networks.losses import PerRecord
from fedsim.problems.networks.reader import Reader

NARROWEST_PADDING = 32  # records; shorter rows would not be faster
WIDEST_COMMON_PADDING = 256  # records; up to here, one call for all rows is faster than a call for each width

type Tensors = tuple[torch.Tensor, ...]  # each has one entry for each row


class RowsTogether:
    """Computes the models `x [rows, dim]` on their `record_numbers` with their `weights`, both `[rows, width]`.

    A call of torch gets at most `max_records` of each row, and as many rows as fit into `bytes_per_call`.

    Attributes:
        dense: the compiled gradients, which replace `vmap` if they are set.
        record_bytes: the estimated memory of the intermediate results of one record.
    """

    dense: DenseRows | None = None
    record_bytes: int

    def __init__(
        self, layout: ModelLayout, reader: Reader, record_losses: PerRecord, feed: Feed, bytes_per_call: int
    ) -> None:
        self._layout = layout
        self._reader = reader
        self._record_losses = record_losses
        self._feed = feed
        self._bytes_per_call = bytes_per_call
        self._vmapped_gradient = vmap(grad_and_value(self.weighted_loss), randomness="error")
        self._vmapped_losses = vmap(self.weighted_loss, randomness="error")

    def gradients(
        self, x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor, max_records: int
    ) -> Tensors:
        """Return the gradients `[rows, dim]` and the losses `[rows]`."""
        if self.dense is not None:  # It skips the padding itself.
            return self._gradients_in_chunks(max_records, x, record_numbers, weights)
        return _by_width(partial(self._gradients_in_chunks, max_records), x, record_numbers, weights)

    def losses(
        self, x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor, max_records: int
    ) -> torch.Tensor:
        """Return the losses `[rows]` in evaluation mode."""
        return _by_width(partial(self._losses_in_chunks, max_records), x, record_numbers, weights)[0]

    def in_one_call(self, x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor) -> Tensors:
        """Return `gradients`, whatever memory they take."""
        if self.dense is not None:
            return self.dense(x, record_numbers, weights)
        return self._vmapped_gradient(x, *self._feed(record_numbers), weights)

    def weighted_loss(
        self, x: torch.Tensor, inputs: torch.Tensor, labels: torch.Tensor, weights: torch.Tensor
    ) -> torch.Tensor:
        """Return the weighted loss of one row."""
        return (weights * self._record_losses(self._reader(inputs, self._layout.named(x)), labels)).sum()

    def _gradients_in_chunks(
        self, max_records: int, x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor
    ) -> Tensors:
        chunks = list(self._chunks(*weights.shape, max_records=max_records))
        if len(chunks) == 1:
            return self.in_one_call(x, record_numbers, weights)
        total = empty_rows(x).zero_()
        losses = x.new_zeros(len(x))
        for rows, columns in chunks:
            g, loss = self.in_one_call(x[rows], record_numbers[rows, columns], weights[rows, columns])
            total[rows] += g
            losses[rows] += loss
        return total, losses

    def _losses_in_chunks(
        self, max_records: int, x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor
    ) -> Tensors:
        total = x.new_zeros(len(x))
        with self._layout.evaluating():
            for rows, columns in self._chunks(*weights.shape, max_records=max_records):
                batch = self._feed(record_numbers[rows, columns])
                total[rows] += self._vmapped_losses(x[rows], *batch, weights[rows, columns])
        return (total,)

    def _chunks(self, n_rows: int, n_records: int, max_records: int) -> Iterator[tuple[slice, slice]]:
        """Cut a table `[n_rows, n_records]` into blocks that fit into one call. Yield the rows and columns of each.

        The rows are divided as evenly as possible. A block has up to `max_records` columns.
        """
        # A row needs memory for its records, and for an estimated four vectors of the size of the model.
        bytes_per_row = min(n_records, max_records) * self.record_bytes + 4 * self._layout.initial.nbytes
        n_slices_for_memory = (n_rows * bytes_per_row + self._bytes_per_call - 1) // self._bytes_per_call  # rounded up
        # A slice keeps at least two rows if possible, because torch may round a single row differently from several.
        n_row_slices = min(n_slices_for_memory, max(1, n_rows // 2))
        for k in range(n_row_slices):
            rows = slice(n_rows * k // n_row_slices, n_rows * (k + 1) // n_row_slices)
            for begin in range(0, n_records, max_records):
                yield rows, slice(begin, min(begin + max_records, n_records))


def _by_width(
    compute: Callable[..., Tensors], x: torch.Tensor, record_numbers: torch.Tensor, weights: torch.Tensor
) -> Tensors:
    """Return `compute(x, record_numbers, weights)`, with each row's width halved as often as its records fit.

    All blocks have the same padded width. So a row's new width, and its bits, depend only on its own length.
    """
    width = weights.shape[1]
    if width <= WIDEST_COMMON_PADDING or not weights.is_cpu:
        return compute(x, record_numbers, weights)
    is_used = (weights != 0).numpy()
    is_used[:, NARROWEST_PADDING - 1] = True
    lengths = width - is_used[:, ::-1].argmax(axis=1)
    halvings = np.log2(width // lengths).astype(np.int64)
    widths = -(-width // 2**halvings)
    if (widths == widths[0]).all():
        return compute(x, record_numbers[:, : widths[0]], weights[:, : widths[0]])
    results = ()
    for narrow in np.unique(widths).tolist():
        rows = np.flatnonzero(widths == narrow)
        computed = rows.repeat(2) if len(rows) == 1 else rows  # torch may round a single row differently.
        parts = compute(x[computed], record_numbers[computed, :narrow], weights[computed, :narrow])
        results = results or tuple(part.new_empty(len(x), *part.shape[1:]) for part in parts)
        for result, part in zip(results, parts, strict=True):
            result[rows] = part[: len(rows)]
    return results
