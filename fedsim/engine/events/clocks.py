"""Poisson clocks, which determine the events of an asynchronous run and their order.

Every node has a clock for its gradients, and every edge one for its exchanges. Each clock has a separate random stream,
whose numbers depend only on the seed, the numbers of the nodes and the number of the tick. Other gossip rates therefore
do not change the times of the gradients, and a process that simulates only some of the clocks gets the same times.
"""

from __future__ import annotations

import math
from copy import copy
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.streams import pair, purpose
from fedsim.system.kernels import njit

Ints = NDArray[np.int64]
Reals = NDArray[np.float64]

NODE_CLOCK = purpose("node clock")
EDGE_CLOCK = purpose("edge clock")
NO_PEER, REMOTE = -1, -2
"""`NO_PEER` replaces the second row of an event if it is a gradient, and `REMOTE` a row that is on another rank."""
LEAST_WINDOW = 65_536
"""Smallest number of events to sample at a time. With fewer events, the loop over all clocks would take too long."""


class Batch(NamedTuple):
    """Events in the order of their times. All arrays have one entry for each event.

    Attributes:
        time: float64, time of the event.
        first_row: int64, row of the gradient, or of the first node of the edge. It may be `REMOTE`.
        second_row: int64, row of the second node of the edge, or `NO_PEER` for a gradient. It may be `REMOTE`.
        edge: int64, number of the edge, or -1 for a gradient.
    """

    time: Reals
    first_row: Ints
    second_row: Ints
    edge: Ints

    def part(self, lo: int, hi: int) -> Batch:
        """Return the events `lo..hi`."""
        return Batch(self.time[lo:hi], self.first_row[lo:hi], self.second_row[lo:hi], self.edge[lo:hi])

    def counted_here(self) -> Batch:
        """Return the events that count on this rank: gradients of its rows, and exchanges whose first node it has."""
        is_counted = self.first_row >= 0
        return Batch(
            self.time[is_counted], self.first_row[is_counted], self.second_row[is_counted], self.edge[is_counted]
        )


class Clocks:
    """The clocks of some nodes and edges.

    Events at the same time are ordered by their clocks: nodes before edges, and then by number. Each clock only stores
    the time of its next tick and the number of earlier ones.

    Attributes:
        window: length of time to simulate at once, so that the loop over all clocks is worthwhile.
    """

    def __init__(
        self,
        seed: int,
        nodes: Ints,
        edges: Ints,
        ends: Ints,
        rates: Reals,
        row: Ints,
        node_clocks: bool = True,
        node_rates: Reals | None = None,
    ) -> None:
        """Create a Poisson clock for each given node and for each given edge of positive rate, at time 0.

        Args:
            nodes: ids of the nodes on this rank.
            edges: ids of the edges that have a node on this rank.
            ends: `[m, 2]`, the two nodes of every edge.
            rates: `[m]`, exchanges of every edge per unit of time.
            row: `[n]`, row of every node, or `REMOTE` if it is on another rank.
            node_clocks: whether nodes have clocks for gradients.
            node_rates: `[n]`, gradients of every node per unit of time, by default 1.
        """
        nodes_with_clocks = np.sort(nodes) if node_clocks else np.empty(0, np.int64)
        edges_with_clocks = np.sort(edges[rates[edges] > 0.0])
        self._seed = np.uint64(seed)
        self._n_node_clocks = len(nodes_with_clocks)
        self._edges_with_clocks = edges_with_clocks
        self._n_edges = len(rates)
        self._row_of_node = row

        rate_of_node = np.ones(len(row)) if node_rates is None else node_rates
        self._total_rate = float(rate_of_node[nodes_with_clocks].sum() + rates[edges_with_clocks].sum())
        # The window must be the same on all ranks, so it uses the rates of the whole graph.
        self.window = _window_length(rate_of_node if node_clocks else np.empty(0), edge_rates=rates)

        # These arrays have an entry for each clock: first those of nodes, and then those of edges.
        no_second_node = np.zeros(len(nodes_with_clocks), np.int64)
        self._first_node_by_clock = np.concatenate([nodes_with_clocks, ends[edges_with_clocks, 0]])
        self._second_node_by_clock = np.concatenate([no_second_node, ends[edges_with_clocks, 1]])
        self._mean_gap = np.concatenate([1.0 / rate_of_node[nodes_with_clocks], 1.0 / rates[edges_with_clocks]])
        self.next_tick_index = np.full(len(self._mean_gap), -1, np.int64)
        self.next_tick_time = np.zeros(len(self._mean_gap))

        # Advancing samples the first tick of every clock with the index -1. No tick is due by the time -inf.
        self._ticks_until(end=-math.inf, capacity=0)
        self.now = 0.0

    def until(self, end: float) -> Batch:
        """Return the events since the last call, up to the time `end`."""
        time, clock = self._all_ticks_until(end)
        time, clock = _sorted(time, clock)
        self.now = max(self.now, end)

        # A tick of a node's clock is a gradient, and a tick of an edge's clock is an exchange.
        is_gradient = clock < self._n_node_clocks
        edge = np.full(len(time), -1, np.int64)
        edge[~is_gradient] = self._edges_with_clocks[clock[~is_gradient] - self._n_node_clocks]
        first_row = self._row_of_node[self._first_node_by_clock[clock]]
        second_row = np.where(is_gradient, NO_PEER, self._row_of_node[self._second_node_by_clock[clock]])
        return Batch(time, first_row, second_row, edge)

    def preview(self, end: float) -> Batch:
        """Return the events of `until`, without advancing the clocks."""
        twin = copy(self)
        twin.next_tick_time = self.next_tick_time.copy()
        twin.next_tick_index = self.next_tick_index.copy()
        return twin.until(end)

    def _all_ticks_until(self, end: float) -> tuple[Reals, Ints]:
        """Advance the clocks to the time `end`, and return the time and the clock of each tick, unsorted."""
        expected = self._total_rate * max(end - self.now, 0.0)
        # The number of ticks is Poisson distributed. Leave room for six standard deviations above its mean, and for 64
        # more ticks, which matter if the mean is small.
        capacity = int(expected + 6.0 * math.sqrt(expected)) + 64
        while True:
            clocks_before = self.next_tick_time.copy(), self.next_tick_index.copy()
            n_ticks, time, clock = self._ticks_until(end, capacity)
            if n_ticks >= 0:
                return time[:n_ticks], clock[:n_ticks]
            # The arrays overflow in about one of 10^9 calls. Restore the clocks, and try again with more room.
            self.next_tick_time, self.next_tick_index = clocks_before
            capacity *= 2

    def _ticks_until(self, end: float, capacity: int) -> tuple[int, Reals, Ints]:
        """Advance the clocks to the time `end`. Return the number of ticks, and the time and the clock of each tick.

        The two arrays have the length `capacity`, and only their first entries are filled. If there are more ticks, the
        number is -1, and the clocks are left partly advanced.
        """
        out_time = np.empty(capacity)
        out_clock = np.empty(capacity, np.int64)
        n_ticks = _ticks(
            self._seed,
            self._n_node_clocks,
            self._first_node_by_clock,
            self._second_node_by_clock,
            self._mean_gap,
            self.next_tick_time,
            self.next_tick_index,
            float(end),
            out_time,
            out_clock,
        )
        return n_ticks, out_time, out_clock

    def save(self) -> dict[str, np.ndarray]:
        """Return the current time, and the time (`..._next`) and the index (`..._count`) of every clock's next tick.

        `node_next` and `node_count` have an entry for each row of this rank. `edge_next` and `edge_count` have one
        for each edge of the graph. Entries without a clock on this rank are 0.
        """
        return {
            "clock_now": np.array(self.now),
            "node_next": self._by_row(self.next_tick_time),
            "edge_next": self._by_edge(self.next_tick_time),
            "node_count": self._by_row(self.next_tick_index),
            "edge_count": self._by_edge(self.next_tick_index),
        }

    def load(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the current time, and the time and the index of every clock's next tick, from a result of `save`."""
        self.next_tick_time[:] = self._by_clock(saved["node_next"], saved["edge_next"])
        self.next_tick_index[:] = self._by_clock(saved["node_count"], saved["edge_count"])
        self.now = float(saved["clock_now"])

    def _by_row(self, by_clock: NDArray) -> NDArray:
        """Return the values of the nodes' clocks, with an entry for each row of this rank (0 if it has no clock)."""
        n_rows = int((self._row_of_node >= 0).sum())  # Nodes on other ranks have a negative row.
        by_row = np.zeros(n_rows, by_clock.dtype)
        by_row[self._rows_with_clocks()] = by_clock[: self._n_node_clocks]
        return by_row

    def _by_edge(self, by_clock: NDArray) -> NDArray:
        """Return the values of the edges' clocks, with an entry for each edge of the graph (0 without a clock here)."""
        by_edge = np.zeros(self._n_edges, by_clock.dtype)
        by_edge[self._edges_with_clocks] = by_clock[self._n_node_clocks :]
        return by_edge

    def _by_clock(self, by_row: NDArray, by_edge: NDArray) -> NDArray:
        """Return a value for each clock, first of nodes and then of edges. This undoes `_by_row` and `_by_edge`."""
        return np.concatenate([by_row[self._rows_with_clocks()], by_edge[self._edges_with_clocks]])

    def _rows_with_clocks(self) -> Ints:
        """Return the row of each node that has a clock, in the order of the clocks."""
        nodes_with_clocks = self._first_node_by_clock[: self._n_node_clocks]
        return self._row_of_node[nodes_with_clocks]


def _window_length(node_rates: Reals, edge_rates: Reals) -> float:
    """Return the length of time whose ticks are sampled at once. It is infinite if no clock ticks.

    The expected number of ticks in that time is the number of clocks, but at least `LEAST_WINDOW`.
    """
    n_clocks = len(node_rates) + int(np.count_nonzero(edge_rates > 0.0))
    total_rate = float(node_rates.sum()) + float(edge_rates.sum())
    return max(LEAST_WINDOW, n_clocks) / total_rate if total_rate > 0.0 else math.inf


def _sorted(time: Reals, clock: Ints) -> tuple[Reals, Ints]:
    """Return all ticks sorted by (time, clock)."""
    order = np.argsort(time)
    sorted_time = time[order]
    # Equal times almost never occur, and sorting by both keys takes several times as long.
    if (sorted_time[1:] == sorted_time[:-1]).any():
        order = np.lexsort((clock, time))
    return sorted_time, clock[order]


@njit(inline="always")
def _draw_gap(seed, n_node_clocks, first_node, second_node, mean_gap, clock, tick):  # pragma: no cover - compiled
    """Return the time that `clock` waits before its tick number `tick`, sampled from an exponential distribution.

    The other arguments describe all clocks; see `_ticks`.
    """
    stream = NODE_CLOCK if clock < n_node_clocks else EDGE_CLOCK
    uniform, _ = pair(seed, stream, first_node[clock], second_node[clock], tick)
    return -math.log(1.0 - uniform) * mean_gap[clock]


@njit(cache=True)
def _ticks(
    seed, n_node_clocks, first_node, second_node, mean_gap, next_time, tick_index, end, out_time, out_clock
):  # pragma: no cover - compiled
    """Advance every clock to the time `end`. Return the number of ticks, or -1 if they do not fit into the outputs.

    A new clock stands at a dummy tick, with the index -1 and the time 0. It always moves on from there to its first
    real tick, whatever `end` is. The dummy tick is not reported.

    Args:
        n_node_clocks: the first clocks belong to nodes, and the others to edges.
        first_node, second_node: the node of each clock, or the two ends of its edge. They select its random numbers.
        mean_gap: each clock's mean time between two ticks.
        next_time, tick_index: the time and the index of each clock's next tick, updated in place.
        out_time, out_clock: receive the time and the clock of each tick, clock by clock.
    """
    n_ticks = 0
    for clock in range(len(first_node)):
        # Loop while the tick is the dummy, or is due. One loop for both lets numba compile `_draw_gap` only once.
        while tick_index[clock] < 0 or next_time[clock] <= end:
            # 1. Report the tick, unless it is the dummy.
            if tick_index[clock] >= 0:
                if n_ticks == len(out_time):
                    return -1
                out_time[n_ticks] = next_time[clock]
                out_clock[n_ticks] = clock
                n_ticks += 1
            # 2. Move on to the following tick, a random gap later.
            tick_index[clock] += 1
            next_time[clock] += _draw_gap(
                seed, n_node_clocks, first_node, second_node, mean_gap, clock, tick_index[clock]
            )
    return n_ticks
