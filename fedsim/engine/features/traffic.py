"""Adds up the bytes that each edge has carried, for the frames of a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from fedsim.engine.feature import Feature, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Ints = NDArray[np.int64]
    Ends = tuple[Ints, Ints]

MOST_PENDING = 16  # patterns of senders and receivers whose bytes may wait to be assigned to edges


class Traffic(Feature):
    """The bytes that this rank's nodes have sent over each edge. Messages to other nodes than neighbours are left out.

    Most rounds repeat the senders and receivers (`ends`) of earlier ones, as the same arrays. So bytes are first added
    up by `id(ends)`, and the edges are only looked up when the total is needed.
    """

    name: ClassVar[str] = "traffic"

    def join(self, run: Run) -> None:
        topology = run.layout.topology
        self._n = topology.n
        self._bytes_by_edge = np.zeros(topology.m)
        keys = self._pair_keys(*topology.edges.T)
        self._edge_of_sorted_key = np.argsort(keys, kind="stable")
        self._sorted_keys = keys[self._edge_of_sorted_key]
        self._exchanges_of_round: list[tuple[Ends, Ints]] = []
        # Holding `ends` keeps Python from reusing its id.
        self._pending: dict[int, tuple[Ends, Ints | int]] = {}
        self._known_edges: dict[int, tuple[Ends, Ints]] = {}

    def exchanged(self, ends: Ends, sizes: Ints) -> None:
        self._exchanges_of_round.append((ends, sizes))

    def discard_steps(self) -> None:
        self._exchanges_of_round.clear()

    def end_round(self) -> None:
        for ends, sizes in self._exchanges_of_round:
            _, earlier = self._pending.get(id(ends), (ends, 0))
            self._pending[id(ends)] = (ends, earlier + (sizes.item() if sizes.size == 1 else sizes))
        self._exchanges_of_round.clear()
        if len(self._pending) > MOST_PENDING:
            self.total()

    def total(self) -> NDArray[np.float64]:
        """Return the bytes of all finished rounds, `[m]` in the order of the topology's edges."""
        m = len(self._bytes_by_edge)
        known_before = self._known_edges
        self._known_edges = {}
        for key, (ends, sizes) in self._pending.items():
            _, edges = self._known_edges[key] = known_before.get(key) or (ends, self._edges_of(ends))
            self._bytes_by_edge += np.bincount(edges, np.full(len(edges), sizes, float), minlength=m + 1)[:m]
        self._pending.clear()
        return self._bytes_by_edge

    def _edges_of(self, ends: Ends) -> Ints:
        """Return the edge between each sender and receiver. Pairs without an edge get the index after the last edge."""
        keys = self._pair_keys(*ends)
        candidates = np.minimum(np.searchsorted(self._sorted_keys, keys), len(self._sorted_keys) - 1)
        is_edge = self._sorted_keys[candidates] == keys
        return np.where(is_edge, self._edge_of_sorted_key[candidates], len(self._bytes_by_edge))

    def _pair_keys(self, first: Ints, second: Ints) -> Ints:
        """Return one integer for each pair of nodes, which does not depend on their order."""
        return np.minimum(first, second).astype(np.int64) * self._n + np.maximum(first, second)
