"""Gradients of single records, for private methods: the plain way, and the choice of a shortcut that agrees with it."""

from __future__ import annotations

import warnings
from collections.abc import Iterable

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import CHUNK_BYTES, Explicit, Gradients, RecordGradients
from fedsim.problems.networks.comparison import close
from fedsim.problems.networks.losses import FAILURES
from fedsim.problems.networks.row_gradients import STEP, RowGradients


class PlainRecords:
    """Gradients of single records by `backward()`, one record after another.

    Args:
        rows: the gradients of the network.
        places: record numbers of each node, `[n, longest]`.
    """

    def __init__(self, rows: RowGradients, places: torch.Tensor) -> None:
        self.rows = rows
        self._places = places
        self.chunk = max(1, CHUNK_BYTES // rows.layout.initial.nbytes)

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> Explicit:
        """Return the gradients of these records."""
        gradients = x.new_empty(len(records), len(x))
        for row, place in zip(gradients, self._places[node, records], strict=True):
            row.copy_(self.rows.of_record(x, place))
        return Explicit(gradients, self.rows.layout.layer_sizes)


def first_that_agrees(
    shortcuts: Iterable[RecordGradients], plain: PlainRecords, records: NDArray[np.int64]
) -> RecordGradients:
    """Return the first shortcut that gives the plain gradients of two records at two points, or else the plain way."""
    start = plain.rows.layout.initial
    chosen = np.array([0, records[0] - 1])

    def summary(gradients: Gradients) -> tuple[torch.Tensor, torch.Tensor]:
        norms = gradients.squared_norms()
        return gradients.sum(torch.ones_like(norms)), norms.sum(dim=1).sqrt()

    expected = [summary(plain.at(0, chosen, start))]
    g = expected[0][0]
    points = start, start - STEP * start.norm().clamp(min=1) / g.norm().clamp(min=1e-6) * g
    expected.append(summary(plain.at(0, chosen, points[1])))
    for shortcut in shortcuts:
        try:
            with warnings.catch_warnings(action="ignore"):  # torch warns that recurrent layers are slow with vmap
                actual = [summary(shortcut.at(0, chosen, x)) for x in points]
        except (*FAILURES, NotImplementedError):
            continue
        pairs = (pair for both in zip(expected, actual, strict=True) for pair in zip(*both, strict=True))
        if all(close(*pair, plain.rows.tolerance) for pair in pairs):
            return shortcut
    return plain
