"""Passes the state of a job between its ranks and a checkpoint. Rank 0 only holds one piece of it at a time.

A piece is a range of the bytes of a whole array. All ranks that have a part of it transfer these parts at once, so a
small array takes a single exchange.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.formats.npz import Pieces, as_array, as_pieces, piece_ranges
from fedsim.parallel.transport import Bytes, Transport, as_bytes

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

State = dict[str, NDArray | Pieces]


@contextmanager
def gathering_state(arrays: Mapping[str, NDArray], rows: frozenset[str], layout: Layout) -> Iterator[State]:
    """Give rank 0 the state of all nodes, and the other ranks an empty one.

    Rank 0 must read the arrays in their order, and must not communicate in between. It may stop at any point.

    Args:
        arrays: the state of this rank. Arrays without rows are taken from rank 0.
        rows: names of the arrays, and of the fields of the state, that have one row per node (`Runner.row_names`).
    """
    transport = layout.transport
    state: State = dict(arrays)
    if layout.size == 1:
        yield state
        return
    bounds = dict.fromkeys(rows, layout.ranges)
    for positions, values in _arrays_of_clients(arrays, rows):
        n_clients = transport.gather_alike(np.array(len(arrays[positions])))
        bounds[positions] = bounds[values] = np.cumsum([0, *n_clients])
    split = {
        name: Pieces((int(bounds[name][-1]), *own.shape[1:]), own.dtype, _gathered(own, bounds[name], transport))
        for name, own in arrays.items()
        if name in bounds
    }
    yield {} if layout.rank else state | split
    # The other ranks send here. If rank 0 could not write, it must still receive the rest.
    for array in split.values():
        deque(array.content, maxlen=0)


def scatter_state(state: State | None, rows: frozenset[str], layout: Layout) -> dict[str, NDArray] | None:
    """Distribute a state that only rank 0 has, and return this rank's part. Return None if rank 0 has no state.

    Each rank gets the rows of its own nodes or clients, and a copy of all other arrays.

    Args:
        state: None on the other ranks. Its arrays are removed, to free their memory.
        rows: as for `gathering_state`.
    """
    transport = layout.transport
    if layout.size == 1:
        return None if state is None else {name: as_array(array) for name, array in state.items()}
    plan = None
    if state:
        bounds = dict.fromkeys(rows, layout.ranges)
        for positions, values in _arrays_of_clients(state, rows):
            clients = state[positions] = as_array(state[positions])
            bounds[positions] = bounds[values] = np.searchsorted(clients, layout.ranges)
        common = {name: as_array(state.pop(name)) for name in [*state] if name not in bounds}
        plan = common, {name: (bounds[name], array.shape[1:], array.dtype) for name, array in state.items()}
    plan = transport.broadcast_object(plan)
    if plan is None:
        return None

    shard, splits = plan
    for name, (first_rows, row_shape, dtype) in splits.items():
        own = shard[name] = np.empty((first_rows[layout.rank + 1] - first_rows[layout.rank], *row_shape), dtype)
        content = as_pieces(state.pop(name)).content if state else None
        for own_part, places in _parts(own, first_rows, layout.rank):
            if content:
                piece = next(content)
                own_part[:] = piece[: len(own_part)]
                transport.exchange({rank: piece[place] for rank, place in places.items() if rank}, {})
            elif len(own_part):
                transport.exchange({}, {0: own_part})
    return shard


def _arrays_of_clients(names: Collection[str], rows: frozenset[str]) -> list[tuple[str, str]]:
    """Return the names of the sorted positions and of the rows, for each field that only stores some clients."""
    return [(f"clients.{field}", f"state.{field}") for field in sorted(rows) if f"clients.{field}" in names]


def _gathered(own: NDArray, first_rows: NDArray[np.int64], transport: Transport) -> Iterator[Bytes]:
    """Yield the pieces of the whole array on rank 0. The other ranks send their parts, and yield nothing."""
    for own_part, places in _parts(own, first_rows, transport.rank):
        if transport.rank == 0:
            piece = np.empty(places[max(places)].stop, np.uint8)
            piece[: len(own_part)] = own_part
            transport.exchange({}, {rank: piece[place] for rank, place in places.items() if rank})
            yield piece
        elif len(own_part):
            transport.exchange({0: own_part}, {})


def _parts(own: NDArray, first_rows: NDArray[np.int64], rank: int) -> Iterator[tuple[Bytes, dict[int, slice]]]:
    """Yield for each piece the bytes of `own` that belong to it, and the place of each rank that has any.

    Rank r has the rows from `first_rows[r]` up to `first_rows[r + 1]` of the whole array.
    """
    content = as_bytes(own)
    first_bytes = np.asarray(first_rows, np.int64) * (math.prod(own.shape[1:]) * own.itemsize)
    for begin, end in piece_ranges(int(first_bytes[-1])):
        cuts = (first_bytes.clip(begin, end) - begin).tolist()
        places = {peer: slice(lo, hi) for peer, (lo, hi) in enumerate(pairwise(cuts)) if lo < hi}
        yield content[max(begin - first_bytes[rank], 0) : max(end - first_bytes[rank], 0)], places
