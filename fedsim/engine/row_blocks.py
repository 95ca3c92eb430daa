"""Rows of all nodes that stay in their blocks, because one tensor of them would be a copy of every model.

A block may be on a device, and it may be one expanded row, such as that of clients that have never taken part. Sums
follow the tree of `sums.py`, so on the CPU they have the bits that one tensor of all rows would give.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise, repeat
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.rows import alike, empty_rows, joined, repeated, separate
from fedsim.engine.sums import finish, intervals, total_of_equal, total_of_subtrees, tree_sum

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

LONG_ROW = 1 << 14  # bytes of a row from which on a call for each block costs less than a copy
LARGE = 1 << 22  # bytes of all rows from which on their copy matters
PIECE_BYTES = 1 << 26  # bytes of the models of the clients that are computed together in an observation


def are_large(rows: int, row_bytes: int) -> bool:
    """Return whether rows of this number and size should stay in their blocks."""
    return row_bytes >= LONG_ROW and rows * row_bytes >= LARGE


def rows_of_piece(row_bytes: int) -> int:
    """Return the number of models of this size that an observation computes together."""
    return max(2, PIECE_BYTES // row_bytes)


@dataclass(frozen=True)
class Deferred:
    """A block whose rows are computed whenever they are read, so that they take no memory in between.

    Attributes:
        source: the distinct part of each row, `[rows, ...]`.
        function: returns the whole rows on the CPU, given some rows of the source.
    """

    source: torch.Tensor
    function: Callable[[torch.Tensor], torch.Tensor]

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, rows: slice) -> Deferred:
        return replace(self, source=self.source[rows])


Block = torch.Tensor | Deferred


def _computed(block: Block) -> torch.Tensor:
    return block.function(block.source) if isinstance(block, Deferred) else block


class RowBlocks:
    """The rows of this rank's nodes in position order, to be read until the next round.

    Block k has the rows `ends[k]:ends[k + 1]`, so `ends` goes from 0 to the number of rows.

    Args:
        blocks: consecutive rows, `[rows, ...]` each.
    """

    def __init__(self, blocks: Sequence[Block]) -> None:
        self._blocks = [block for block in blocks if len(block)]
        self.ends = [0, *accumulate(map(len, self._blocks))]

    @property
    def blocks(self) -> Iterator[torch.Tensor]:
        """The rows of one block after another."""
        return map(_computed, self._blocks)

    def __len__(self) -> int:
        return self.ends[-1]

    def __getitem__(self, row: int) -> torch.Tensor:
        return self.between(row, row + 1)[0]

    def between(self, begin: int, end: int) -> torch.Tensor:
        """Return a range of rows. It is a view if they lie in one stored block."""
        parts = [_computed(part) for part in self._parts_between(begin, end)]
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def _parts_between(self, begin: int, end: int) -> list[Block]:
        """Return the parts of the stored blocks that hold the rows `begin:end`.

        With `ends = [0, 4, 10]`, the rows 3:6 are the rows 3:4 of block 0 and the rows 0:2 of block 1.
        """
        first_block = self._block_number_of(begin)
        last_block = self._block_number_of(end - 1)
        parts = []
        for k in range(first_block, last_block + 1):
            block_start = self.ends[k]
            parts.append(self._blocks[k][max(begin - block_start, 0) : end - block_start])
        return parts

    def _block_number_of(self, row: int) -> int:
        return bisect_right(self.ends, row) - 1

    def address_of_shared_row(self, row: int) -> int | None:
        """Return the memory address of row number `row` if its whole block repeats one stored row, and else None."""
        block = self._blocks[self._block_number_of(row)]
        if isinstance(block, Deferred):
            return None
        return block.data_ptr() if alike(block) else None

    def uses_of_shared_rows(self) -> Counter[int]:
        """Return the number of stored blocks that repeat each row, by the memory address of that row."""
        return Counter(block.data_ptr() for block in self._blocks if isinstance(block, torch.Tensor) and alike(block))

    def pieces(self) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each block with the range of its rows."""
        return zip((slice(*ends) for ends in pairwise(self.ends)), self.blocks, strict=True)

    def of_each_row(self, function: Callable[[torch.Tensor], NDArray]) -> NDArray:
        """Apply a function to each block, and join its results, which have one entry per row: `[rows, ...]`.

        If blocks are expanded from the same single row, the function only gets that row, and only once.
        """
        result_by_address: dict[int, NDArray] = {}
        results = []
        for block in self.blocks:
            if not alike(block):
                results.append(function(block))
                continue
            if block.data_ptr() not in result_by_address:
                result_by_address[block.data_ptr()] = function(block[:1])
            results.append(result_by_address[block.data_ptr()].repeat(len(block), axis=0))
        return np.concatenate(results)

    def without(self, is_left_out: NDArray[np.bool_]) -> RowBlocks:
        """Return these rows with zeros for those in the mask `[rows]`."""
        zeros = torch.zeros_like(self.between(0, 1))
        # These are the rows whose value in the mask differs from that of the row before.
        mask_changes = np.flatnonzero(np.diff(is_left_out)) + 1
        # Cut the rows into ranges that each lie in one stored block, and have one value of the mask.
        cuts = np.union1d(self.ends, mask_changes).tolist()  # from 0 to the number of rows
        parts = []
        for begin, end in pairwise(cuts):
            if is_left_out[begin]:
                parts.append(repeated(zeros, end - begin))
            else:
                parts += self._parts_between(begin, end)
        return RowBlocks(parts)

    def total(self, layout: Layout) -> NDArray:
        """Return the sum over the nodes of all ranks, `[d]`, added in pairs along a fixed binary tree.

        Each rank first sums the subtrees that cover its rows. Only these sums leave a device.
        """
        # A subtree `(height, index)` covers `2^height` node positions from `index * 2^height` on.
        subtrees = intervals(layout.lo, layout.hi, layout.n)
        own_sums = self._subtree_sums(subtrees, first_position=layout.lo)
        return finish(subtrees, own_sums, layout.n) if layout.size == 1 else total_of_subtrees(own_sums, layout)

    def _subtree_sums(self, subtrees: list[tuple[int, int]], first_position: int) -> NDArray:
        """Return one sum of rows for each subtree, `[subtrees, d]`. The subtrees cover all rows, in their order.

        Row 0 is at the node position `first_position`.
        """
        first_rows = [index * 2**height - first_position for height, index in subtrees]
        cached_sums: dict[tuple[int, int], torch.Tensor] = {}
        sums = [self._sum(begin, end, cached_sums) for begin, end in pairwise([*first_rows, len(self)])]
        return np.stack([subtree_sum.numpy(force=True) for subtree_sum in sums])

    def _sum(self, begin: int, end: int, cached_sums: dict[tuple[int, int], torch.Tensor]) -> torch.Tensor:
        """Return the sum of the rows `begin:end`, added in pairs along a binary tree, whatever the blocks are.

        `cached_sums` keeps the sums of repeated rows, by the row's memory address and the number of repetitions.
        """
        spans_blocks = bisect_right(self.ends, begin) != bisect_right(self.ends, end - 1)
        if not spans_blocks:
            return _sum_within_block(self.between(begin, end), cached_sums)
        # The tree splits an interval after the largest power of two below its length: 6 rows into 4 and 2.
        height = (end - begin - 1).bit_length()
        n_left_rows = 1 << (height - 1)
        middle = begin + n_left_rows
        left_sum = self._sum(begin, middle, cached_sums)
        right_sum = self._sum(middle, end, cached_sums)
        return torch.add(left_sum, right_sum, out=empty_rows(left_sum))


def _sum_within_block(rows: torch.Tensor, cached_sums: dict[tuple[int, int], torch.Tensor]) -> torch.Tensor:
    """Return the sum of some rows of one block. That of a repeated row is computed once, and kept in `cached_sums`."""
    if len(rows) == 1:
        return rows[0]
    if not alike(rows):
        return tree_sum(rows) if rows.is_cpu else rows.sum(dim=0)
    key = rows.data_ptr(), len(rows)
    if key not in cached_sums:
        cached_sums[key] = total_of_equal(rows[0], len(rows))
    return cached_sums[key]


def deferred(own: Sequence[torch.Tensor], whole: Callable[[torch.Tensor], torch.Tensor], row_bytes: int) -> RowBlocks:
    """Return models that are only built when they are read, so that they take no memory in between.

    A block that repeats a single row (`alike`) is the exception: its one model is built at once.

    Args:
        own: blocks of rows with the part of each model that differs between nodes.
        whole: builds complete models from such rows.
        row_bytes: the size of a complete model.
    """
    blocks: list[Block] = []
    model_by_address: dict[int, torch.Tensor] = {}
    for rows in filter(len, own):
        if not alike(rows):
            blocks += [Deferred(piece, whole) for piece in rows.cpu().split(rows_of_piece(row_bytes))]
            continue
        # Blocks that repeat the same row share one model. `own` keeps the rows alive, so no address is reused.
        if rows.data_ptr() not in model_by_address:
            model_by_address[rows.data_ptr()] = whole(rows[:1].cpu())
        blocks.append(repeated(model_by_address[rows.data_ptr()], len(rows)))
    return RowBlocks(blocks)


def combined(sources: Sequence[RowBlocks], whole: Callable[..., torch.Tensor], row_bytes: int) -> RowBlocks:
    """Return the models `whole(sources[0][i], sources[1][i], ...)` of all nodes i, built only when they are read.

    Args:
        sources: rows of the same nodes. Their blocks may have different borders.
        whole: a function that builds whole models. It gets the rows of some nodes from each source, on the CPU.
        row_bytes: the size of a complete model.
    """

    def models_of(row_numbers: torch.Tensor) -> torch.Tensor:
        """Build the models of a range of nodes, such as `[3, 4]`, or of a single node, such as `[0]`."""
        begin = int(row_numbers[0])
        end = begin + len(row_numbers)
        return whole(*(source.between(begin, end).cpu() for source in sources))

    # `deferred` only stores a row number for each node, in two kinds of blocks:
    #   [3, 4]       The nodes have different models. It calls `models_of([3, 4])` whenever they are read.
    #   [0, 0, 0]    The nodes all have the model of node 0. It calls `models_of([0])` now, and repeats the result.
    return deferred(_blocks_of_row_numbers(sources), models_of, row_bytes)


def _blocks_of_row_numbers(sources: Sequence[RowBlocks]) -> list[torch.Tensor]:
    """Return for each node the number of the row from which its model is built, in blocks of consecutive nodes.

    This is usually the node's own number. But nodes whose rows share their memory in every source have equal models, so
    they all get the number of the first such node. For example, if nodes 0, 1, 2, 5 and 6 share their memory:

        nodes     0  1  2    3  4    5  6
        result   [0, 0, 0]  [3, 4]  [0, 0]
    """
    row_numbers = torch.arange(len(sources[0]))
    blocks = []
    first_node_by_addresses: dict[tuple[int | None, ...], int] = {}
    # The rows between two of these borders lie within one block of every source.
    borders = sorted({border for source in sources for border in source.ends})
    for begin, end in pairwise(borders):
        # Each source gives the address of the one row that the nodes `begin:end` share, or None if they share none.
        addresses = tuple(source.address_of_shared_row(begin) for source in sources)
        if None in addresses:
            blocks.append(row_numbers[begin:end])
            continue
        # An earlier range with the same addresses has the same model.
        first_node = first_node_by_addresses.setdefault(addresses, begin)
        blocks.append(repeated(row_numbers[first_node : first_node + 1], end - begin))
    return blocks


Models = torch.Tensor | RowBlocks
"""The models of this rank's nodes. A tensor is on the CPU, and is one expanded row only if all ranks have this row."""


def in_blocks(models: Models) -> RowBlocks:
    """Return the models as blocks, without a copy."""
    return models if isinstance(models, RowBlocks) else RowBlocks([models])


def selected(candidates: torch.Tensor, choices: Iterable[int]) -> RowBlocks:
    """Return `candidates[choices]` without a copy."""
    blocks = []
    # Consecutive nodes with the same choice form one block, which is expanded from the chosen row.
    for choice, equal_choices in groupby(choices):
        n_nodes = len(list(equal_choices))
        blocks.append(repeated(candidates[choice][None], n_nodes))
    return RowBlocks(blocks)


def each_model(models: Models, device_of_shared: str) -> Iterator[torch.Tensor]:
    """Yield the model of one node after another.

    A model that several nodes share is copied to `device_of_shared` once, and freed after its last use. Unshared models
    stay where they are, because that device may not have room for a whole block.
    """
    rows = in_blocks(models)
    # For each shared model, this is the number of blocks that have yet to use it.
    n_blocks_left_by_address = rows.uses_of_shared_rows()
    copy_by_address: dict[int, torch.Tensor] = {}
    for block in rows.blocks:
        if not alike(block):
            yield from block
            continue
        address = block.data_ptr()
        if address not in copy_by_address:
            copy_by_address[address] = block[0].to(device_of_shared)
        yield from repeat(copy_by_address[address], len(block))
        n_blocks_left_by_address[address] -= 1
        if n_blocks_left_by_address[address] <= 0:
            del copy_by_address[address]


def as_tensor(models: Models) -> torch.Tensor:
    """Return the models as one tensor on the CPU, which may need a copy of all of them."""
    if not isinstance(models, RowBlocks):
        return models  # By the definition of `Models`, a plain tensor is already on the CPU.
    all_rows = joined([block.cpu() for block in models.blocks])
    # `separate` does not split the tensor. It ensures that it is contiguous, and that no two rows share memory.
    return separate(all_rows)
