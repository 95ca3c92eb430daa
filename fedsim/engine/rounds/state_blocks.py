"""Reads the large fields of a state without a copy of all their rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.rows import cloned, moved
from fedsim.engine import states
from fedsim.engine.client_rows import ClientRows, Kept
from fedsim.engine.row_blocks import RowBlocks, are_large, rows_of_piece
from fedsim.system.memory import release_free_memory


def fields_in_blocks(blocks: Sequence[Any], rows: int) -> dict[str, NDArray | Kept | RowBlocks]:
    """Return the fields of a state by name, without copying the large ones.

    A large field stays in its blocks of rows (`RowBlocks`). A small one becomes a single array, or a `Kept` if it only
    stores the rows of those clients that have participated.

    Args:
        blocks: the state of each block of nodes.
        rows: the number of nodes in all blocks together.
    """
    large_fields = _large_fields(blocks, rows)
    # `fields_of` copies every field that is not None, so hide the large fields from it.
    none_by_large_field = dict.fromkeys(large_fields, None)
    small_states = [replace(state, **none_by_large_field) for state in blocks]
    return states.fields_of(small_states) | large_fields


def _large_fields(state_by_block: Sequence[Any], n_nodes: int) -> dict[str, RowBlocks]:
    """Return the fields whose rows are too large to copy, by name."""
    large: dict[str, RowBlocks] = {}
    for name, value, is_per_node in states.parts_of(state_by_block[0]):
        if isinstance(value, ClientRows) and are_large(n_nodes, value.row_bytes):
            # A method with a server has only this one state, so `value` already holds the rows of all clients.
            large[name] = _rows_of_all_clients(value)
        elif is_per_node and isinstance(value, torch.Tensor) and are_large(n_nodes, row_bytes=value[:1].nbytes):
            # Without a server, each state only holds the rows of its own block.
            large[name] = RowBlocks([getattr(state, name) for state in state_by_block])
    return large


def _rows_of_all_clients(field: ClientRows) -> RowBlocks:
    """Return all rows of a large field of a server's clients."""
    # `field.blocks()` may first write the last round's results to the field's store, which takes more memory. To keep
    # the peak low, return unused memory to the system before that.
    release_free_memory()
    return RowBlocks(field.blocks())


def pieces_of_clients(state: Any, rows: int, row_bytes: int, copies: bool) -> Iterator[tuple[slice, Any]]:
    """Yield consecutive ranges of clients with their state, so that a caller never needs all models at once.

    The first range is client 0 alone, and loads no rows until they are read. If the algorithm returns the server's
    model for this client, the caller uses that model for all clients, and stops without loading the others.

    Args:
        rows: the number of clients, each of which has one row.
        row_bytes: the size of a model.
        copies: whether to copy the rows, because the caller may write to them.
    """
    yield slice(0, 1), states.View(state, np.arange(1), copies)
    yield from _ranges_after_first_client(state, n_clients=rows, row_bytes=row_bytes, copies=copies)


def _ranges_after_first_client(state: Any, n_clients: int, row_bytes: int, copies: bool) -> Iterator[tuple[slice, Any]]:
    """Yield ranges of the clients from 1 on, each with a state that has only their rows, or copies of these rows."""
    client_fields = {name: value for name, value, _ in states.parts_of(state) if isinstance(value, ClientRows)}
    all_rows_by_field = {name: RowBlocks(field.blocks()) for name, field in client_fields.items()}
    range_borders = _borders_after_first_client(list(all_rows_by_field.values()), n_clients, row_bytes)
    for begin, end in pairwise(range_borders):
        fields_of_range = {
            name: moved(all_rows.between(begin, end), client_fields[name].device)
            for name, all_rows in all_rows_by_field.items()
        }
        if copies:
            fields_of_range = {name: cloned(rows) for name, rows in fields_of_range.items()}
        yield slice(begin, end), replace(state, **fields_of_range)


def _borders_after_first_client(fields: Sequence[RowBlocks], n_clients: int, row_bytes: int) -> list[int]:
    """Return sorted borders that cut the clients into ranges of a limited size, such as `[1, 5, 9]` for 1:5 and 5:9.

    The ranges are also cut wherever two stored blocks of a field meet. Clients that have never taken part are stored in
    blocks of their own, so no range mixes them with the others.
    """
    first_border = 1  # Client 0 is left out, because `pieces_of_clients` yields it separately.
    max_clients_per_range = rows_of_piece(row_bytes)
    regular_borders = range(first_border, n_clients, max_clients_per_range)
    block_borders = [border for field in fields for border in field.ends if border >= first_border]
    return sorted({*regular_borders, *block_borders, n_clients})
