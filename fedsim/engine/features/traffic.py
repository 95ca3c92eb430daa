"""Adds up the bytes that each edge has carried, for the frames of a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from fedsim.engine.feature import Feature, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Ints = NDArray[np.int64]
    Ends = tuple[Ints, Ints]

# Number of different patterns of messages whose edges are remembered.
PATTERNS = 16


class Traffic(Feature):
    """The bytes that this rank's nodes have sent over each edge. Messages to other nodes than neighbours are left out.

    Most rounds repeat the senders and receivers of earlier ones, as the same arrays. They are only counted.
    """

    name: ClassVar[str] = "traffic"

    def join(self, run: Run) -> None:
        topology = run.layout.topology
        self._n = topology.n
        self._bytes_by_edge = np.zeros(topology.m)
        # A key is one integer for a pair of nodes. A binary search in the sorted keys finds the edge of a pair.
        keys = self._keys(*topology.edges.T)
        self._edge_of_sorted_key = np.argsort(keys, kind="stable")
        self._sorted_keys = keys[self._edge_of_sorted_key]
        # An exchange is `(ends, sizes)`: the senders and receivers of its messages, and their bytes.
        self._exchanges_of_round: list[tuple[Ends, Ints]] = []
        # Exchanges that are not yet in `_bytes_by_edge`: (id(ends), id(sizes)) -> (ends, sizes, repetitions).
        self._pending: dict[tuple[int, int], tuple[Ends, Ints, int]] = {}
        # For recent exchanges: id(ends) -> (ends, the edge of each message). The number m stands for no edge.
        self._edge_cache: dict[int, tuple[Ends, Ints]] = {}

    def exchanged(self, ends: Ends, sizes: Ints) -> None:
        self._exchanges_of_round.append((ends, sizes))

    def discard_steps(self) -> None:
        self._exchanges_of_round.clear()

    def end_round(self) -> None:
        """Move the exchanges of the finished round to the pending ones, whose bytes are added up later.

        Most rounds repeat the very same arrays of senders and receivers (`ends`) and of sizes. So `id` recognises a
        repeated exchange, and only its repetitions are counted.
        """
        for ends, sizes in self._exchanges_of_round:
            key = (id(ends), id(sizes))
            _, _, repetitions = self._pending.get(key, (ends, sizes, 0))
            self._pending[key] = ends, sizes, repetitions + 1
        self._exchanges_of_round.clear()
        has_too_many_distinct_exchanges = len(self._pending) > PATTERNS
        if has_too_many_distinct_exchanges:
            self._add_pending_bytes()

    def total(self) -> NDArray[np.float64]:
        """Return the bytes of all finished rounds, `[m]` in the order of the topology's edges."""
        self._add_pending_bytes()
        return self._bytes_by_edge

    def _add_pending_bytes(self) -> None:
        """Add the bytes of the pending exchanges to their edges, and clear these exchanges.

        `ends` are the senders and receivers of an exchange. Finding their edges is slow, so the result is cached by
        `id(ends)`. The new cache only keeps what this call has used.
        """
        old_cache = self._edge_cache
        self._edge_cache = {}
        for ends, sizes, repetitions in self._pending.values():
            ends_id = id(ends)
            if ends_id not in old_cache:
                old_cache[ends_id] = (ends, self._edges_of(ends))
            self._edge_cache[ends_id] = old_cache[ends_id]
            _, edges = old_cache[ends_id]
            sent_bytes = np.full(len(edges), repetitions * sizes, float)
            # The last bin collects the messages between nodes without an edge.
            self._bytes_by_edge += np.bincount(edges, sent_bytes, len(self._bytes_by_edge) + 1)[:-1]
        self._pending.clear()

    def _edges_of(self, ends: Ends) -> Ints:
        """Return the edge between each sender and receiver, or the number of all edges if they are no neighbours."""
        keys = self._keys(*ends)
        places = np.minimum(np.searchsorted(self._sorted_keys, keys), len(self._sorted_keys) - 1)
        is_edge = self._sorted_keys[places] == keys
        return np.where(is_edge, self._edge_of_sorted_key[places], len(self._bytes_by_edge))

    def _keys(self, first: Ints, second: Ints) -> Ints:
        return np.minimum(first, second).astype(np.int64) * self._n + np.maximum(first, second)
