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
        keys = self._keys(*topology.edges.T)
        self._edges_by_key = np.argsort(keys, kind="stable")
        self._sorted_keys = keys[self._edges_by_key]
        self._exchanges_of_round: list[tuple[Ends, Ints]] = []
        # Exchanges since the last total, and how often each has occurred, by the addresses of its arrays.
        self._accepted: dict[tuple[int, int], tuple[Ends, Ints, int]] = {}
        # The edges of recent senders and receivers, by the address of the pair. The number m stands for no edge.
        self._edges: dict[int, tuple[Ends, Ints]] = {}

    def exchanged(self, ends: Ends, sizes: Ints) -> None:
        self._exchanges_of_round.append((ends, sizes))

    def discard_steps(self) -> None:
        self._exchanges_of_round.clear()

    def end_round(self) -> None:
        for ends, sizes in self._exchanges_of_round:
            key = (id(ends), id(sizes))
            _, _, repetitions = self._accepted.get(key, (ends, sizes, 0))
            self._accepted[key] = ends, sizes, repetitions + 1
        self._exchanges_of_round.clear()
        if len(self._accepted) > PATTERNS:
            self.total()

    def total(self) -> NDArray[np.float64]:
        """Return the bytes of all accepted rounds, `[m]` in the order of the topology's edges."""
        known = self._edges
        self._edges = {}  # Only the pairs that were used since the last total are remembered.
        for (address, _), (ends, sizes, repetitions) in self._accepted.items():
            if address not in known:
                known[address] = (ends, self._edges_of(ends))
            self._edges[address] = known[address]
            _, edges = known[address]
            sent_bytes = np.full(len(edges), repetitions * sizes, float)
            # The last bin collects the messages between nodes without an edge.
            self._bytes_by_edge += np.bincount(edges, sent_bytes, len(self._bytes_by_edge) + 1)[:-1]
        self._accepted.clear()
        return self._bytes_by_edge

    def _edges_of(self, ends: Ends) -> Ints:
        """Return the edge between each sender and receiver, or the number of all edges if they are no neighbours."""
        keys = self._keys(*ends)
        places = np.minimum(np.searchsorted(self._sorted_keys, keys), len(self._sorted_keys) - 1)
        is_edge = self._sorted_keys[places] == keys
        return np.where(is_edge, self._edges_by_key[places], len(self._bytes_by_edge))

    def _keys(self, first: Ints, second: Ints) -> Ints:
        return np.minimum(first, second).astype(np.int64) * self._n + np.maximum(first, second)
