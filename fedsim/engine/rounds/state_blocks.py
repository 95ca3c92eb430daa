"""Reads the large fields of a state without a copy of all their rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.rows import moved, repeated
from fedsim.engine import states
from fedsim.engine.client_rows import ClientRows, Kept
from fedsim.engine.row_blocks import RowBlocks, are_large, rows_of_piece


def fields_in_blocks(blocks: Sequence[Any], rows: int) -> dict[str, NDArray | Kept | RowBlocks]:
    """Return the fields of a state with this number of rows, which is given by block. Large ones stay in blocks."""
    large: dict[str, RowBlocks] = {}
    for name, value, is_rows in states.parts_of(blocks[0]):
        if isinstance(value, ClientRows) and are_large(rows, value.row_bytes):
            large[name] = RowBlocks(value.blocks())
        elif is_rows and isinstance(value, torch.Tensor) and are_large(rows, value[:1].nbytes):
            large[name] = RowBlocks([getattr(state, name) for state in blocks])
    without_large = [replace(state, **dict.fromkeys(large, None)) for state in blocks]
    return states.fields_of(without_large) | large


def pieces_of_clients(state: Any, rows: int, row_bytes: int, copies: bool) -> Iterator[tuple[slice, Any]]:
    """Yield consecutive ranges of clients with their state, so that a caller never needs all models at once.

    The clients of a range have all taken part, or none of them. The first range is the first client alone.

    Args:
        row_bytes: the size of a model.
        copies: whether to copy the rows, because the caller may write to them. The first range is a lazy view of the
            state in either case.
    """
    # The first client often shows that all have the server's model, and the caller then needs no others.
    yield slice(0, 1), states.View(state, np.arange(1))
    of_clients = {name: value for name, value, _ in states.parts_of(state) if isinstance(value, ClientRows)}
    fields = {name: RowBlocks(value.blocks()) for name, value in of_clients.items()}
    # The other ranges begin at row 1. They have a limited length, and also end wherever a stored block of a field ends.
    most_rows = rows_of_piece(row_bytes)
    borders = {rows, *range(1, rows, most_rows)}
    for field in fields.values():
        borders.update(field.ends[1:])  # `ends` starts with 0, but row 0 is done.
    for begin, end in pairwise(sorted(borders)):
        values = {name: moved(field.between(begin, end), of_clients[name].device) for name, field in fields.items()}
        if copies:
            values = {name: _copy_of(value) for name, value in values.items()}
        yield slice(begin, end), replace(state, **values)


def _copy_of(rows: torch.Tensor) -> torch.Tensor:
    return rows.clone() if rows.stride(0) else repeated(rows[:1].clone(), len(rows))
