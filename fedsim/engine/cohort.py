"""The participating clients of a round: which rank runs them, and how their rows are summed.

Sums over nodes follow a fixed binary tree over the positions of all nodes (`sums.py`). A round of a few clients uses
the same tree, without the branches that have no participating client:

        position        0 1   2 3   4 5   6 7        clients 1, 4 and 6 participate:
    tree            ( ) + ( ) | ( ) + ( )        row 1 + (row 4 + row 6)

So the order of additions only depends on the participating clients, and no array is as long as the list of all clients.
Any rank can run any client without changing the result. If the work of the clients is known, ranks share it evenly.
Rows are then sent to the rank that runs a client, and back to the rank that stores its state. If the work is not known,
as with black boxes and private methods, every rank runs its own clients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.sums import combine, intervals, over_ranks
from fedsim.parallel.transport import as_bytes
from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
# Number of columns that are summed at a time, so that those of all rows fit into a cache.
COLUMNS = 1024


class Cohort:
    """Some of the nodes, in the order in which this rank runs them.

    Args:
        layout: distribution of all nodes over the ranks.
        members: node numbers of the participating clients.
        work: amount of work of each member. Members with the most work come first. None: order by position.
        shared: whether ranks share the work evenly, if it is known. Otherwise, each rank runs the clients that it
            holds.

    Attributes:
        members: int64, node numbers of all participating clients, ascending.
        nodes: int64 `[rows]`, the members that this rank runs, most work first.
        rows: the rows of this rank's part of the state that belong to participating clients, in the order of `nodes`
            unless rows move between ranks.
        moves: whether any rank runs clients whose rows are stored on another one.
    """

    def __init__(self, layout: Layout, members: Ints, work: Ints | None = None, shared: bool = False) -> None:
        self._layout = layout
        self.members = members
        # The members are sorted by their positions, which the ranks divide into ranges.
        positions = layout.topology.position[members]
        by_position = np.argsort(positions, kind="stable")
        self._positions = positions[by_position]
        sorted_work = None if work is None else work[by_position]

        self._ranges = layout.ranges
        if shared and layout.size > 1 and sorted_work is not None and len(members):
            self._ranges = _ranges_of_equal_work(self._positions, sorted_work, layout)
        # Among the sorted members, where each rank's clients begin: those that it stores, and those that it runs.
        self._stored_bounds = np.searchsorted(self._positions, layout.ranges)
        self._running_bounds = np.searchsorted(self._positions, self._ranges)
        self.moves = not np.array_equal(self._stored_bounds, self._running_bounds)

        run_here = slice(self._running_bounds[layout.rank], self._running_bounds[layout.rank + 1])
        self._first_member = run_here.start
        self._order = _most_work_first(sorted_work, run_here)
        self.nodes: Ints = members[by_position][run_here][self._order]
        self.rows = self._rows_of_stored_members()

    def _rows_of_stored_members(self) -> Ints:
        """Return the rows of the members that this rank stores. If no row moves between ranks, they follow `nodes`."""
        rank = self._layout.rank
        stored_here = slice(self._stored_bounds[rank], self._stored_bounds[rank + 1])
        rows = self._positions[stored_here] - self._layout.lo
        return rows if self.moves else rows[self._order]

    @property
    def is_everybody(self) -> bool:
        """Whether all nodes participate."""
        return len(self.members) == self._layout.n

    def fetched(self, rows: torch.Tensor) -> torch.Tensor:
        """Return the rows of the clients that this rank runs, given those that it holds (`self.rows`)."""
        if not self.moves:
            return rows
        return self._moved(rows, self._stored_bounds, self._running_bounds)[torch.from_numpy(self._order)]

    def returned(self, parts: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        """Return the rows of the clients that this rank holds, given those that it has run, by block."""
        if not self.moves:
            return parts
        by_position = torch.from_numpy(np.argsort(self._order))
        return [self._moved(torch.cat(list(parts))[by_position], self._running_bounds, self._stored_bounds)]

    def _moved(self, rows: torch.Tensor, here: Ints, there: Ints) -> torch.Tensor:
        """Move rows: rank r has those of members `here[r]..here[r + 1]`, and gets `there[r]..there[r + 1]`."""
        rank = self._layout.rank
        array = np.ascontiguousarray(rows.detach().cpu().numpy())
        row_shape = array.shape[1:]
        row_bytes = array.itemsize * math.prod(row_shape)
        sent_bytes = _overlaps(here, rank, there) * row_bytes
        received_bytes = _overlaps(there, rank, here) * row_bytes
        received = self._layout.transport.all_to_all(as_bytes(array), sent_bytes.tolist(), received_bytes.tolist())
        n_received = int(there[rank + 1] - there[rank])
        new_rows = received.view(array.dtype).reshape(n_received, *row_shape)
        return torch.from_numpy(new_rows).to(rows.device)

    @cached_property
    def _tiles(self) -> list[list[tuple[tuple[int, int], int, int]]]:
        """The tiles of every rank; see `_tiles_of`."""
        return [self._tiles_of(rank) for rank in range(self._layout.size)]

    def _tiles_of(self, rank: int) -> list[tuple[tuple[int, int], int, int]]:
        """Return a rank's whole subtrees as `((height, index), begin, end)`, with the sorted members `begin..end`."""
        low, high = int(self._ranges[rank]), int(self._ranges[rank + 1])
        tiles = intervals(low, high, self._layout.n)
        first_positions = [index << height for height, index in tiles]
        cuts = np.searchsorted(self._positions, [*first_positions, high]).tolist()
        return list(zip(tiles, cuts[:-1], cuts[1:], strict=True))

    @cached_property
    def additions(self) -> tuple[list[tuple[Ints, Ints]], Ints]:
        """Pairs of rows to add on each level of the tree, and the rows that finally hold the sums of the tiles."""
        # For each client in the order of positions: its row, its position, and the height of its tile.
        rows = np.empty(len(self.nodes), np.int64)
        rows[self._order] = np.arange(len(self.nodes))
        positions = self._positions[self._first_member : self._first_member + len(rows)]
        tiles = self._tiles[self._layout.rank]
        tile_heights = [height for (height, _), _, _ in tiles]
        tile_sizes = [end - begin for _, begin, end in tiles]
        return _additions_by_level(rows, positions, heights=np.repeat(tile_heights, tile_sizes))

    def total(self, values: torch.Tensor) -> torch.Tensor:
        """Return the sum of all members' rows `[d]`. `values [rows, d]` are on the CPU, and are overwritten."""
        sums = self.partial_sums(values.detach().numpy())
        if self._layout.size == 1 or not len(self.members):
            return self.whole(torch.from_numpy(sums))
        return torch.from_numpy(over_ranks(sums, self.counts(), self._added, self._layout.transport))

    def partial_sums(self, values: NDArray) -> NDArray:
        """Return the sums of this rank's tiles that have participating clients, `[tiles, d]`."""
        levels, roots = self.additions
        for into, other in levels:
            _add(values, into, other)
        return values[roots]

    def whole(self, sums: torch.Tensor) -> torch.Tensor:
        """Return the sum `[d]`, given the sums of such tiles of all ranks, `[tiles, d]`."""
        if not len(self.members):
            return sums.new_zeros(sums.shape[1])
        return self._added(sums)

    def _added(self, sums: Iterable[Any]) -> Any:
        """Return the total, given the sum of each tile that has participating clients."""
        next_sum = iter(sums)
        known = {}
        for tiles in self._tiles:
            for tile, begin, end in tiles:
                known[tile] = next(next_sum) if end > begin else None
        total = combine(known, self._layout.n)
        # Clients that skip the round would add 0.0, which turns a sum of -0.0 into 0.0.
        if len(self.members) < self._layout.n:
            return total + 0
        return total

    def counts(self) -> list[int]:
        """Return the number of such tiles of each rank."""
        return [sum(b > a for _, a, b in tiles) for tiles in self._tiles]


def _most_work_first(work: Ints | None, clients: slice) -> Ints:
    """Return the order of a range of clients by descending work. If their work is unknown, they keep their order."""
    if work is None:
        return np.arange(clients.stop - clients.start)
    return np.argsort(-work[clients], kind="stable")


def _overlaps(bounds: Ints, rank: int, other_bounds: Ints) -> Ints:
    """Return how many members a rank's range in `bounds` has in common with each rank's range in `other_bounds`."""
    low = np.maximum(bounds[rank], other_bounds[:-1])
    high = np.minimum(bounds[rank + 1], other_bounds[1:])
    return np.maximum(high - low, 0)


def _additions_by_level(rows: Ints, positions: Ints, heights: Ints) -> tuple[list[tuple[Ints, Ints]], Ints]:
    """Return the pairs of rows to add on each level of the tree, and the rows that finally hold the sums of tiles.

    The arguments give each client's row, its position (ascending) and the height of its tile.
    """
    levels = []
    # `remaining` are the clients whose rows still hold a partial sum. The left row of a pair receives the sum.
    remaining = np.arange(len(rows))
    for level in range(int(heights.max(initial=0))):
        parents = positions[remaining] >> (level + 1)
        is_sibling_of_next = parents[1:] == parents[:-1]
        has_parent_in_tile = heights[remaining[:-1]] > level
        left = np.flatnonzero(is_sibling_of_next & has_parent_in_tile)
        if len(left):
            levels.append((rows[remaining[left]], rows[remaining[left + 1]]))
            remaining = np.delete(remaining, left + 1)
    return levels, rows[remaining]


def _ranges_of_equal_work(positions: Ints, work: Ints, layout: Layout) -> Ints:
    """Return a contiguous range of positions for each rank, with the work shared as evenly as possible."""
    # A client goes to the rank in whose share the middle of its work lies.
    middles = np.cumsum(work) - work / 2
    ends_of_shares = np.arange(1, layout.size) * (float(work.sum()) / layout.size)
    boundaries = np.append(positions, layout.n)[np.searchsorted(middles, ends_of_shares)]
    return np.concatenate([[0], boundaries, [layout.n]]).astype(np.int64)


@njit(cache=True)
def _add(values, into, other):  # pragma: no cover - compiled
    """Add rows `other` of `values [rows, d]` to rows `into`."""
    for begin in range(0, values.shape[1], COLUMNS):
        for pair in range(len(into)):
            target = values[into[pair], begin : begin + COLUMNS]
            addend = values[other[pair], begin : begin + COLUMNS]
            for c in range(len(target)):
                target[c] += addend[c]
