"""Assignment of nodes to processes: each process holds a contiguous range of positions."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.parallel.local import LocalTransport
from fedsim.parallel.transport import Transport
from fedsim.topology.topology import Topology


class Layout:
    """Rows of one process: positions `lo..hi` of the topology's order, in that order.

    Attributes:
        topology: the whole graph.
        n: number of nodes of the graph.
        rank: number of this process.
        size: number of processes.
        ranges: int64 `[size + 1]`. Rank r holds the positions `ranges[r]..ranges[r + 1]`.
        lo, hi: range of this rank.
        rows: `hi - lo`.
        nodes: int64 `[rows]`, the node number of each row.
        has_equal_data: whether all ranks have the same records. Otherwise, a rank must only compute its own nodes.
    """

    has_equal_data = True

    def __init__(self, topology: Topology, rank: int = 0, size: int = 1, transport: Transport | None = None) -> None:
        """Distribute the rows evenly. If they cannot be divided evenly, the first ranks get one more.

        Args:
            transport: connection between the ranks, which also gives `rank` and `size`. None: `rank` of `size`, without
                communication.

        Raises:
            InputError: there are more ranks than nodes.
        """
        self.transport: Transport = transport or LocalTransport()
        if transport is not None:
            rank = transport.rank
            size = transport.size
        if not 1 <= size <= topology.n:
            raise InputError(
                f"got {size} processes for {topology.n} nodes. Start at most {topology.n}, because "
                "every process needs a node"
            )
        self.topology = topology
        self.n = topology.n
        self.rank = rank
        self.size = size
        self.ranges = ranges_of(self.n, size)
        self.lo = int(self.ranges[rank])
        self.hi = int(self.ranges[rank + 1])
        self.rows = self.hi - self.lo
        self.nodes: NDArray[np.int64] = np.ascontiguousarray(topology.order[self.lo : self.hi])

    def owner(self, positions: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the rank that holds each position."""
        return np.searchsorted(self.ranges, positions, side="right") - 1


def ranges_of(n: int, size: int) -> NDArray[np.int64]:
    """Return the first position of each of `size` ranks, followed by n."""
    rows_each, n_longer = divmod(n, size)
    rows_by_rank = [rows_each + 1] * n_longer + [rows_each] * (size - n_longer)
    return np.cumsum([0, *rows_by_rank]).astype(np.int64)
