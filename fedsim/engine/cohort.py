"""The participating clients of a round: which rank runs them, and how their rows are summed.

Sums over nodes follow a fixed binary tree over the positions of all nodes (`sums.py`). A round of a few clients uses
the same tree, without the branches that have no participating client:

    all 8 positions         ((0 + 1) + (2 + 3)) + ((4 + 5) + (6 + 7))
    only 1, 4 and 6         1 + (4 + 6)

So the order of additions only depends on the participating clients, and no array is as long as the list of all clients.
Any rank can run any client without changing the result. If the work of the clients is known, ranks share it evenly.
Rows are then sent to the rank that runs a client, and back to the rank that stores its state. If the work is not known,
as with black boxes and private methods, or if each rank has a single node, every rank runs its own clients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.sums import add_rows_of_all_ranks, combine, intervals
from fedsim.parallel.transport import as_bytes
from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
# Number of columns that are summed at a time, so that those of all rows fit into a cache.
COLUMNS_PER_PASS = 1024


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
        has_moved_clients: whether any rank runs clients whose rows are stored on another one.
    """

    def __init__(self, layout: Layout, members: Ints, work: Ints | None = None, shared: bool = False) -> None:
        self._layout = layout
        self.members = members
        # A node's position is its index in the states of all ranks, joined together.
        positions = layout.topology.position[members]
        by_position = np.argsort(positions, kind="stable")
        self._positions = positions[by_position]
        work = None if work is None else work[by_position]

        # Each rank stores a range of positions, and runs a range of positions. `_stored` and `_running` have the
        # bounds of these ranges among the sorted members.
        self._running_positions = layout.ranges
        if shared and layout.has_equal_data and 1 < layout.size < layout.n and work is not None and len(members):
            even = _boundaries_of_equal_work(self._positions, work, layout)
            # A moved client's state is sent uncompressed, which only pays if the busiest rank gets less work.
            if _most_work(self._positions, work, even) < _most_work(self._positions, work, layout.ranges):
                self._running_positions = even
        self._stored = np.searchsorted(self._positions, layout.ranges)
        self._running = np.searchsorted(self._positions, self._running_positions)
        self.has_moved_clients = not np.array_equal(self._stored, self._running)

        # This rank runs its range with the most work first.
        begin, end = self._running[layout.rank : layout.rank + 2]
        self._work_order = np.arange(end - begin) if work is None else np.argsort(-work[begin:end], kind="stable")
        self.nodes: Ints = members[by_position[begin:end]][self._work_order]

        # Rows that move between ranks are sent in ascending order.
        begin, end = self._stored[layout.rank : layout.rank + 2]
        rows = self._positions[begin:end] - layout.lo
        self.rows = rows if self.has_moved_clients else rows[self._work_order]

    @property
    def is_everybody(self) -> bool:
        """Whether all nodes participate."""
        return len(self.members) == self._layout.n

    # Moving rows between ranks

    def fetched(self, rows: torch.Tensor) -> torch.Tensor:
        """Send the clients' values from the ranks that store them to the ranks that run them.

        The tensor `rows` has the values of the participating clients that this rank stores: `state[self.rows]`. The
        result has the values of the clients that this rank runs, in the order of `self.nodes`.
        """
        if not self.has_moved_clients:
            return rows
        return self._redistributed(rows, self._stored, self._running)[torch.from_numpy(self._work_order)]

    def returned(self, parts: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        """Send the clients' new rows back from the ranks that ran them to the ranks that store their state.

        `parts` are consecutive pieces of this rank's results, with a row for each client that ran here. The returned
        pieces have a row for each client that is stored here.
        """
        if not self.has_moved_clients:
            return parts
        by_position = torch.cat(list(parts))[torch.from_numpy(np.argsort(self._work_order))]
        return [self._redistributed(by_position, self._running, self._stored)]

    def _redistributed(self, rows: torch.Tensor, old_bounds: Ints, new_bounds: Ints) -> torch.Tensor:
        """Exchange rows between all ranks, and return the rows that this rank has afterwards.

        There is one row for each participating client, sorted by position. Rank r has the rows from `old_bounds[r]` up
        to `old_bounds[r + 1]` before the exchange, and the corresponding range of `new_bounds` after it.
        """
        rank = self._layout.rank
        array = np.ascontiguousarray(rows.detach().cpu().numpy())
        row_shape = array.shape[1:]
        row_bytes = array.itemsize * math.prod(row_shape)
        # This rank sends to rank r the rows that are in its own old range and in the new range of r.
        sent_bytes = _overlaps(old_bounds, rank, other_bounds=new_bounds) * row_bytes
        # It receives from rank r the rows that are in its own new range and in the old range of r.
        received_bytes = _overlaps(new_bounds, rank, other_bounds=old_bounds) * row_bytes
        received = self._layout.transport.all_to_all(as_bytes(array), sent_bytes.tolist(), received_bytes.tolist())
        n_received = int(new_bounds[rank + 1] - new_bounds[rank])
        new_rows = received.view(array.dtype).reshape(n_received, *row_shape)
        return torch.from_numpy(new_rows).to(rows.device)

    # Summing rows

    def total(self, values: torch.Tensor) -> torch.Tensor:
        """Return the sum `[d]` of the rows of all participating clients, on all ranks.

        `values [rows, d]` are the rows of this rank's clients. They are on the CPU, and are overwritten. Each rank sums
        its own tiles, and then the sums of all tiles are added.
        """
        return self.total_of_ranks(self.partial_sums(values.detach().numpy()))

    def total_of_ranks(self, tile_sums: NDArray) -> torch.Tensor:
        """Return the sum `[d]` over all ranks, given the sums `[tiles, d]` of this rank's tiles that have clients."""
        if not len(self.members):
            return self.whole(torch.from_numpy(tile_sums))
        if self._layout.size == 1:
            return torch.from_numpy(self._total_of_tiles(tile_sums))
        total = add_rows_of_all_ranks(
            tile_sums, self.counts(), add=self._total_of_tiles, transport=self._layout.transport
        )
        return torch.from_numpy(total)

    def partial_sums(self, values: NDArray) -> NDArray:
        """Return the sum of each of this rank's tiles that has clients, `[tiles, d]`. `values` is overwritten."""
        _add(values, self.additions.into, self.additions.other)
        return values[self.additions.roots]

    def whole(self, sums: torch.Tensor) -> torch.Tensor:
        """Add up the sums `[tiles, d]` of all ranks' tiles that have clients, and return the total `[d]`."""
        return self._total_of_tiles(sums) if len(self.members) else sums.new_zeros(sums.shape[1])

    @np.errstate(over="ignore", invalid="ignore")  # The run reports a model that has diverged.
    def _total_of_tiles(self, sums: Iterable[Any]) -> Any:
        remaining_sums = iter(sums)
        sum_of_subtree = {
            (tile.height, tile.number): next(remaining_sums) if tile.n_clients else None
            for tiles in self._tiles
            for tile in tiles
        }
        total = combine(sum_of_subtree, self._layout.n)
        # Give the same bits as a sum with rows of 0.0 for absent clients: adding 0 turns a total of -0.0 into 0.0.
        return total + 0 if len(self.members) < self._layout.n else total

    def counts(self) -> list[int]:
        """Return for each rank the number of its tiles that have participating clients."""
        return [sum(tile.n_clients > 0 for tile in tiles) for tiles in self._tiles]

    @cached_property
    def _tiles(self) -> list[list[_Tile]]:
        """The tiles into which the positions of each rank split.

        For example, the positions 2 to 7 form two tiles: 2 to 3 (height 1, number 1) and 4 to 7 (height 2, number 1).
        """
        tiles = []
        for low, high in pairwise(map(int, self._running_positions)):
            subtrees = intervals(low, high, self._layout.n)
            bounds = [*(number * 2**height for height, number in subtrees), high]
            counts = [end - begin for begin, end in pairwise(self._positions.searchsorted(bounds).tolist())]
            tiles.append([_Tile(*subtree, count) for subtree, count in zip(subtrees, counts, strict=True)])
        return tiles

    @cached_property
    def additions(self) -> _Additions:
        """The plan for summing the rows of this rank's clients within each of its tiles.

        In each pair, the left client's row receives the sum, and the right client drops out. With clients at the
        positions 1, 4 and 6 of one tile:

            level 0    subtrees of 2 leaves    no two clients share one
            level 1    subtrees of 4 leaves    4 and 6 share one: c4 += c6
            level 2    subtrees of 8 leaves    1 and 4 share one: c1 += c4
        """
        rank = self._layout.rank
        positions = self._positions[self._running[rank] : self._running[rank + 1]].astype(np.int64)
        heights_and_counts = np.array([(tile.height, tile.n_clients) for tile in self._tiles[rank]], np.int64)
        return _Additions(*_pairs(positions, np.argsort(self._work_order), heights_and_counts.reshape(-1, 2)))


class _Tile(NamedTuple):
    """A complete subtree of the binary tree in which nodes are summed, all of whose clients run on one rank.

    Attributes:
        height: the tile covers `2**height` positions.
        number: its place among the subtrees of this height, from the left.
        n_clients: the number of its participating clients.
    """

    height: int
    number: int
    n_clients: int


class _Additions(NamedTuple):
    """A plan for summing rows in a binary tree, in place.

    Attributes:
        into, other: the rows to add to and the rows to add, in the order of the additions.
        levels: the level of the tree for each addition, ascending. The additions of a level are independent.
        roots: the rows that finally hold the sum of each tile.
    """

    into: Ints
    other: Ints
    levels: Ints
    roots: Ints


def _boundaries_of_equal_work(positions: Ints, work: Ints, layout: Layout) -> Ints:
    """Return `bounds` such that rank r gets the positions `bounds[r] : bounds[r + 1]`, with similar work for all ranks.

    The participating clients have the ascending `positions` and the amounts of `work`. Their work is laid end to end,
    and cut into equal shares. The comments follow an example with 2 ranks and 8 nodes, in which the clients have the
    positions `[1, 4, 6]` and the work `[2, 2, 4]`.
    """
    cuts = np.arange(1, layout.size) * (float(work.sum()) / layout.size)  # [4]
    # A cut may fall within a client's work. The client then goes to the side that has the middle of its work.
    middles = np.cumsum(work) - work / 2  # [1, 3, 6]
    n_clients_before_cut = np.searchsorted(middles, cuts)  # [2]
    # A new range starts at the position of the next client, or at the end `layout.n` if no client is left.
    positions_and_end = np.append(positions, layout.n)  # [1, 4, 6, 8]
    position_of_cut = positions_and_end[n_clients_before_cut]  # [6]
    return np.concatenate([[0], position_of_cut, [layout.n]]).astype(np.int64)  # [0, 6, 8]


def _most_work(positions: Ints, work: Ints, bounds: Ints) -> float:
    """Return the work of the busiest rank, if rank r runs the positions `bounds[r] : bounds[r + 1]`."""
    work_before = np.append(0, np.cumsum(work))
    return float(np.diff(work_before[np.searchsorted(positions, bounds)]).max())


def _overlaps(bounds: Ints, rank: int, other_bounds: Ints) -> Ints:
    """Return how many members a rank's range in `bounds` has in common with each rank's range in `other_bounds`."""
    low = np.maximum(bounds[rank], other_bounds[:-1])
    high = np.minimum(bounds[rank + 1], other_bounds[1:])
    return np.maximum(high - low, 0)


@njit(cache=True)
def _pairs(positions, rows, tiles):  # pragma: no cover - compiled
    """Return the fields of `_Additions` for clients with these ascending `positions` and `rows`, which it overwrites.

    `tiles [tiles, 2]` has the height of each tile, and its number of clients.
    """
    n_clients = len(rows)
    heights = np.empty(n_clients, np.int64)
    client = largest_height = 0
    for tile in range(len(tiles)):
        largest_height = max(largest_height, tiles[tile, 0])
        for _ in range(tiles[tile, 1]):
            heights[client] = tiles[tile, 0]
            client += 1

    into = np.empty(n_clients, np.int64)
    other = np.empty(n_clients, np.int64)
    levels = np.empty(n_clients, np.int64)
    n_pairs = 0
    # The first `n_clients` entries of `positions`, `rows` and `heights` belong to the clients that are left.
    for level in range(largest_height):
        n_left = 0
        for client in range(n_clients):
            shares_subtree = n_left > 0 and positions[client] >> (level + 1) == positions[n_left - 1] >> (level + 1)
            if shares_subtree and level < heights[n_left - 1]:
                into[n_pairs] = rows[n_left - 1]
                other[n_pairs] = rows[client]
                levels[n_pairs] = level
                n_pairs += 1
            else:
                positions[n_left] = positions[client]
                rows[n_left] = rows[client]
                heights[n_left] = heights[client]
                n_left += 1
        n_clients = n_left
    return into[:n_pairs], other[:n_pairs], levels[:n_pairs], rows[:n_clients]


@njit(cache=True)
def _add(values, into, other):  # pragma: no cover - compiled
    """Add rows `other` of `values [rows, d]` to rows `into`, in this order."""
    for begin in range(0, values.shape[1], COLUMNS_PER_PASS):
        for pair in range(len(into)):
            target = values[into[pair], begin : begin + COLUMNS_PER_PASS]
            addend = values[other[pair], begin : begin + COLUMNS_PER_PASS]
            for c in range(len(target)):
                target[c] += addend[c]
