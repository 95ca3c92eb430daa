"""Adds up the bytes that each edge has carried, for the frames of a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np

from fedsim.engine.feature import Feature, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Ints = NDArray[np.int64]
    Ends = tuple[Ints, Ints]

# Number of different patterns of messages whose edges are remembered.
MAX_CACHED_PATTERNS = 16


class _KnownEdges(NamedTuple):
    """The edge of each message, cached by `id(ends)`. Holding `ends` keeps Python from reusing that id."""

    ends: Ends
    edges: Ints


class Traffic(Feature):
    """The bytes that this rank's nodes have sent over each edge. Messages to other nodes than neighbours are left out.

    Most rounds repeat the senders and receivers of earlier ones, as the same arrays. They are only counted.
    """

    name: ClassVar[str] = "traffic"

    def join(self, run: Run) -> None:
        """Attach this feature to a run, and prepare to count the bytes that each edge of the graph carries."""
        topology = run.layout.topology
        self._n = topology.n
        self._bytes_by_edge = np.zeros(topology.m)
        # A binary search in the sorted keys finds the edge of a pair of nodes.
        keys = self._pair_keys(*topology.edges.T)
        self._edge_of_sorted_key = np.argsort(keys, kind="stable")
        self._sorted_keys = keys[self._edge_of_sorted_key]
        # An exchange is `(ends, sizes)`: the senders and receivers of its messages, and their bytes.
        self._exchanges_of_round: list[tuple[Ends, Ints]] = []
        # Exchanges of finished rounds wait here as `[ends, sizes, repetitions]`, by `(id(ends), id(sizes))`.
        self._pending: dict[tuple[int, int], list[Any]] = {}
        self._edge_cache: dict[int, _KnownEdges] = {}  # the edge of each message, by `id(ends)`

    def exchanged(self, ends: Ends, sizes: Ints) -> None:
        self._exchanges_of_round.append((ends, sizes))

    def discard_steps(self) -> None:
        self._exchanges_of_round.clear()

    def end_round(self) -> None:
        """Count the exchanges of the finished round. Their `id` recognises those that repeat earlier ones."""
        for ends, sizes in self._exchanges_of_round:
            self._pending.setdefault((id(ends), id(sizes)), [ends, sizes, 0])[2] += 1
        self._exchanges_of_round.clear()
        if len(self._pending) > MAX_CACHED_PATTERNS:
            self._add_pending_bytes()

    def total(self) -> NDArray[np.float64]:
        """Return the bytes of all finished rounds, `[m]` in the order of the topology's edges."""
        self._add_pending_bytes()
        return self._bytes_by_edge

    def _add_pending_bytes(self) -> None:
        """Add the bytes of the pending exchanges to their edges, and clear these exchanges."""
        n_edges = len(self._bytes_by_edge)
        for ends, sizes, repetitions in self._pending.values():
            edges = self._cached_edges_of(ends)
            # `sizes` has the bytes of each message, or a single number for all of them.
            sent_bytes = np.full(len(edges), repetitions * sizes, float)
            # Messages between nodes without an edge have the index `n_edges`. Their extra bin is dropped.
            self._bytes_by_edge += np.bincount(edges, weights=sent_bytes, minlength=n_edges + 1)[:n_edges]
        self._edge_cache = {key: self._edge_cache[key] for key, _ in self._pending}
        self._pending.clear()

    def _cached_edges_of(self, ends: Ends) -> Ints:
        """Return the edge between each sender and receiver in `ends`. The search is slow, so its result is cached."""
        if id(ends) not in self._edge_cache:
            self._edge_cache[id(ends)] = _KnownEdges(ends, self._edges_of(ends))
        return self._edge_cache[id(ends)].edges

    def _edges_of(self, ends: Ends) -> Ints:
        """Return the edge between each sender and receiver. Pairs without an edge get the index after the last edge."""
        no_edge_index = len(self._bytes_by_edge)
        pair_keys = self._pair_keys(*ends)
        # Search for each pair among the sorted keys of the edges. A key beyond the last one must still give an index.
        candidates = np.minimum(np.searchsorted(self._sorted_keys, pair_keys), len(self._sorted_keys) - 1)
        is_edge = self._sorted_keys[candidates] == pair_keys
        return np.where(is_edge, self._edge_of_sorted_key[candidates], no_edge_index)

    def _pair_keys(self, first: Ints, second: Ints) -> Ints:
        """Return one integer for each pair of nodes, which does not depend on their order."""
        return np.minimum(first, second).astype(np.int64) * self._n + np.maximum(first, second)
