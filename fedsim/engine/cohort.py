"""The participating clients of a round: which rank runs them, and how their rows are summed.

Sums over nodes follow a fixed binary tree over the positions of all nodes (`sums.py`). A round of a few clients uses
the same tree, without the branches that have no participating client:

    all 8 positions         ((0 + 1) + (2 + 3)) + ((4 + 5) + (6 + 7))
    only 1, 4 and 6         1 + (4 + 6)

So the order of additions only depends on the participating clients, and no array is as long as the list of all clients.
Any rank can run any client without changing the result. If the work of the clients is known, ranks share it evenly.
Rows are then sent to the rank that runs a client, and back to the rank that stores its state. If the work is not known,
as with black boxes and private methods, every rank runs its own clients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cached_property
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


class _Tile(NamedTuple):
    """A complete subtree of the binary tree in which nodes are summed, all of whose clients run on one rank.

    Attributes:
        height: the tile covers `2**height` positions.
        number: its place among the subtrees of this height, from the left.
        begin, end: the range of its participating clients among all members, sorted by position.
    """

    height: int
    number: int
    begin: int
    end: int


class _Additions(NamedTuple):
    """A plan for summing rows in a binary tree, in place.

    Attributes:
        levels: for each level of the tree, the rows to add to and the rows to add.
        roots: the rows that finally hold the sum of each tile.
    """

    levels: list[tuple[Ints, Ints]]
    roots: Ints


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
        """Decide which of the participating clients, `members`, this rank runs, and in which order.

        A node's position is its index in the states of all ranks, joined together. Each rank stores a range of
        positions, and usually runs the same clients. With `shared`, ranks run ranges of equal `work` instead.
        """
        self._layout = layout
        self.members = members
        # 1. Sort the members by position.
        positions = layout.topology.position[members]
        by_position = np.argsort(positions, kind="stable")
        self._member_positions = positions[by_position]
        sorted_members = members[by_position]
        sorted_work = None if work is None else work[by_position]

        # 2. Cut the sorted members into a range for each rank: once for storing them, and once for running them.
        self._running_position_bounds = self._position_bounds_for_running(sorted_work, balance_work=shared)
        self._running_member_bounds = self._as_member_bounds(self._running_position_bounds)
        self._stored_member_bounds = self._as_member_bounds(layout.ranges)
        self.has_moved_clients = not np.array_equal(self._stored_member_bounds, self._running_member_bounds)

        # 3. Take the range that this rank runs, and reorder it so that the most work comes first.
        run_here = self._own_range(self._running_member_bounds)
        members_run_here = sorted_members[run_here]
        self._work_order = _most_work_first(sorted_work, run_here)  # a permutation of `members_run_here`
        self.nodes: Ints = members_run_here[self._work_order]
        self.rows = self._rows_of_stored_members()

    def _position_bounds_for_running(self, sorted_work: Ints | None, balance_work: bool) -> Ints:
        """Return `bounds` such that rank r runs the clients at the positions `bounds[r] : bounds[r + 1]`.

        `sorted_work` has the work of the participating clients by ascending position, or is None if it is unknown.
        """
        layout = self._layout
        if balance_work and layout.size > 1 and sorted_work is not None and len(self.members):
            return _boundaries_of_equal_work(self._member_positions, sorted_work, layout)
        return layout.ranges  # Each rank runs the positions that it stores.

    def _as_member_bounds(self, position_bounds: Ints) -> Ints:
        """Return for each of the `position_bounds` the number of members (participating clients) before it.

        With members at the positions 1, 4 and 6, the bounds `[0, 4, 8]` become `[0, 1, 3]`.
        """
        return np.searchsorted(self._member_positions, position_bounds)

    def _own_range(self, bounds: Ints) -> slice:
        """Return this rank's range, given the bounds of the consecutive ranges of all ranks."""
        rank = self._layout.rank
        return slice(bounds[rank], bounds[rank + 1])

    def _rows_of_stored_members(self) -> Ints:
        """Return the row numbers, in this rank's state, of the participating clients that this rank stores.

        A rank that stores the positions 100 to 199 has the client at position 103 in row 3.

        If any client runs on another rank than its own, the rows ascend, because they are sent in that order.
        Otherwise, they are in the order in which the clients run: most work first.
        """
        stored_here = self._own_range(self._stored_member_bounds)
        first_position_here = self._layout.lo
        ascending_rows = self._member_positions[stored_here] - first_position_here
        if self.has_moved_clients:
            return ascending_rows
        # `_work_order` is the permutation that takes this rank's clients from ascending position to most work first.
        return ascending_rows[self._work_order]

    @property
    def is_everybody(self) -> bool:
        """Whether all nodes participate."""
        return len(self.members) == self._layout.n

    def fetched(self, rows: torch.Tensor) -> torch.Tensor:
        """Send the clients' values from the ranks that store them to the ranks that run them.

        The tensor `rows` has the values of the participating clients that this rank stores: `state[self.rows]`. The
        result has the values of the clients that this rank runs, in the order of `self.nodes`.
        """
        if not self.has_moved_clients:
            return rows
        sorted_rows = self._redistributed(
            rows, old_bounds=self._stored_member_bounds, new_bounds=self._running_member_bounds
        )
        # The values arrive in the order in which they are stored, but `self.nodes` has the most work first.
        return sorted_rows[torch.from_numpy(self._work_order)]

    def returned(self, parts: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
        """Send the clients' new rows back from the ranks that ran them to the ranks that store their state.

        `parts` are consecutive pieces of this rank's results, with a row for each client that ran here. The returned
        pieces have a row for each client that is stored here.
        """
        if not self.has_moved_clients:
            return parts
        # Clients ran in the order of descending work, but rows are sent in the order in which they are stored.
        undo_work_order = torch.from_numpy(np.argsort(self._work_order))
        sorted_rows = torch.cat(list(parts))[undo_work_order]
        return [
            self._redistributed(
                sorted_rows, old_bounds=self._running_member_bounds, new_bounds=self._stored_member_bounds
            )
        ]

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

    @cached_property
    def _tiles(self) -> list[list[_Tile]]:
        """The tiles of every rank; see `_tiles_of`."""
        return [self._tiles_of(rank) for rank in range(self._layout.size)]

    def _tiles_of(self, rank: int) -> list[_Tile]:
        """Split the positions that a rank runs into tiles, which it can sum without other ranks.

        A tile is a complete subtree of the binary tree over all positions. For example, the positions 2 to 7 form two
        tiles: 2 to 3 (height 1, number 1) and 4 to 7 (height 2, number 1).
        """
        low, high = int(self._running_position_bounds[rank]), int(self._running_position_bounds[rank + 1])
        heights_and_numbers = intervals(low, high, self._layout.n)
        first_positions = [number * 2**height for height, number in heights_and_numbers]
        # `begin` and `end` are no positions: the clients of a tile are the entries `begin:end` of `_member_positions`.
        member_bounds = np.searchsorted(self._member_positions, [*first_positions, high]).tolist()
        return [
            _Tile(height, number, begin=member_bounds[i], end=member_bounds[i + 1])
            for i, (height, number) in enumerate(heights_and_numbers)
        ]

    @cached_property
    def additions(self) -> _Additions:
        """The plan for summing the rows of this rank's clients within each tile (a complete subtree on this rank).

        A client's position is its leaf in the fixed binary tree. For example, clients at the positions 1, 4 and 6 of
        one tile are summed as `c1 + (c4 + c6)`.
        """
        # All three arrays have an entry for each client that this rank runs, by ascending position.
        positions = self._member_positions[self._own_range(self._running_member_bounds)]
        tile_heights = _tile_height_of_each_client(self._tiles[self._layout.rank])
        # The rows to sum are sorted by work instead, so each client's row is its place in `_work_order`.
        rows = _inverse_permutation(self._work_order)
        return _additions_by_level(rows, positions, tile_heights)

    def total(self, values: torch.Tensor) -> torch.Tensor:
        """Return the sum `[d]` of the rows of all participating clients, on all ranks.

        `values [rows, d]` are the rows of this rank's clients. They are on the CPU, and are overwritten.

        The additions follow a fixed binary tree, so that rounding does not depend on the number of ranks. Each rank
        sums the subtrees ("tiles") that it has completely. Then the tile sums of all ranks are added.
        """
        own_tile_sums = self.partial_sums(values.detach().numpy())
        if self._layout.size == 1 or not len(self.members):
            # No other rank has anything to add. Add up this rank's tile sums, which gives zeros if there are none.
            return self.whole(torch.from_numpy(own_tile_sums))
        n_tile_sums_by_rank = self.counts()
        total = add_rows_of_all_ranks(
            own_tile_sums, n_tile_sums_by_rank, add=self._total_of_tile_sums, transport=self._layout.transport
        )
        return torch.from_numpy(total)

    def partial_sums(self, values: NDArray) -> NDArray:
        """Add up this rank's `values [rows, d]` as far as possible without other ranks. `values` is overwritten.

        Rows are added in pairs, level by level of a fixed binary tree. The result `[tiles, d]` has a sum for each tile
        (a complete subtree on this rank) that contains participating clients.
        """
        pairs_by_level, rows_with_sums = self.additions
        for into, other in pairs_by_level:
            _add(values, into, other)
        return values[rows_with_sums]

    def whole(self, sums: torch.Tensor) -> torch.Tensor:
        """Add up the partial sums `[tiles, d]` of all ranks (see `partial_sums`), and return the total `[d]`."""
        if not len(self.members):
            return sums.new_zeros(sums.shape[1])
        return self._total_of_tile_sums(sums)

    def _total_of_tile_sums(self, sums: Iterable[Any]) -> Any:
        """Finish the sum over all clients, in the order of the fixed binary tree over their positions.

        A tile is a complete subtree that one rank has summed. `sums` has those of all tiles that have clients.
        """
        remaining_sums = iter(sums)
        sum_of_subtree = {}
        for tiles_of_rank in self._tiles:
            for tile in tiles_of_rank:
                has_clients = tile.end > tile.begin
                sum_of_subtree[tile.height, tile.number] = next(remaining_sums) if has_clients else None
        total = combine(sum_of_subtree, self._layout.n)
        # Give the same bits as a sum with rows of 0.0 for absent clients: adding 0 turns a total of -0.0 into 0.0.
        if len(self.members) < self._layout.n:
            return total + 0
        return total

    def counts(self) -> list[int]:
        """Return for each rank the number of its tiles that have participating clients."""
        return [sum(tile.end > tile.begin for tile in tiles) for tiles in self._tiles]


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


def _inverse_permutation(order: Ints) -> Ints:
    """Return the place of each of the numbers 0, 1, ... in `order`. For `[2, 0, 1]`, this is `[1, 2, 0]`."""
    places = np.empty(len(order), np.int64)
    places[order] = np.arange(len(order))
    return places


def _tile_height_of_each_client(tiles: list[_Tile]) -> Ints:
    """Repeat the height of each tile (a subtree of the sum over clients) once for each client in it.

    A tile of height 1 with one client, followed by a tile of height 2 with three clients, gives `[1, 2, 2, 2]`.
    """
    n_clients_by_tile = [tile.end - tile.begin for tile in tiles]
    return np.repeat([tile.height for tile in tiles], n_clients_by_tile)


def _additions_by_level(rows: Ints, positions: Ints, tile_heights: Ints) -> _Additions:
    """Plan how to sum clients' rows in a binary tree whose leaves are the positions of all nodes.

    Summing stops at the root of each tile, which is a complete subtree on this rank. In each pair, the left client's
    row receives the sum, and the right client drops out. With clients at the leaves 1, 4 and 6 of one tile:

        level 0    subtrees of 2 leaves    no two clients share one
        level 1    subtrees of 4 leaves    4 and 6 share one: c4 += c6
        level 2    subtrees of 8 leaves    1 and 4 share one: c1 += c4

    Args:
        rows: for each client, the index of its row in the array that will be summed.
        positions: for each client, its leaf in the tree, ascending.
        tile_heights: for each client, the number of levels in its tile.
    """
    levels = []
    for level in range(int(tile_heights.max(initial=0))):
        subtree = positions >> (level + 1)  # the number of each client's subtree of `2**(level + 1)` leaves
        shares_subtree_with_next = subtree[:-1] == subtree[1:]
        tile_has_this_level = level < tile_heights[:-1]
        left = np.flatnonzero(shares_subtree_with_next & tile_has_this_level)
        if len(left):
            right = left + 1
            levels.append((rows[left], rows[right]))
            stays = np.ones(len(rows), bool)
            stays[right] = False
            rows, positions, tile_heights = rows[stays], positions[stays], tile_heights[stays]
    return _Additions(levels, roots=rows)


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


@njit(cache=True)
def _add(values, into, other):  # pragma: no cover - compiled
    """Add rows `other` of `values [rows, d]` to rows `into`."""
    for begin in range(0, values.shape[1], COLUMNS_PER_PASS):
        for pair in range(len(into)):
            target = values[into[pair], begin : begin + COLUMNS_PER_PASS]
            addend = values[other[pair], begin : begin + COLUMNS_PER_PASS]
            for c in range(len(target)):
                target[c] += addend[c]
