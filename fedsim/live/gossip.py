"""Gossip on real clocks by ordered offers, in one thread that blocks and never spins.

Edges point from one end to the other by (colour of a greedy colouring, node number). The start end owns the edge's
clock. When it ticks, this node updates its state to the current time and offers its message. It then starts no other
exchange until the answer arrives, but it continues with gradients. The other end answers at once if it is free, and
otherwise later. Waits follow the direction of edges, so they cannot form a cycle.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.live import mesh
from fedsim.live.mesh import Frame, Mesh
from fedsim.live.node_events import ACCEPT, ANSWER, OFFER, Moves
from fedsim.live.trace import Log

if TYPE_CHECKING:
    from fedsim.engine.events.clocks import Batch
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
CANCEL_POLL_SECONDS = 0.25  # seconds between checks whether the rank's other thread has failed
SHUTDOWN_POLL_SECONDS = 0.05  # the longest wait for a message once the time is up
MOST_POSTPONED = 10  # due exchanges of a node that outlast a pause of the clocks. Further ones are dropped.


def starts(layout: Layout, ends: Ints) -> Ints:
    """Return for each edge which of its two `ends` starts the exchanges over it: 0 or 1, `[m]`.

    The starting end keeps the edge's clock. At each tick, it offers its message and waits for the other end's answer.
    """
    import networkx as nx

    # The end with the lower colour owns the clock. Offers then only go to higher colours, so waits form no cycle.
    colours = nx.greedy_color(layout.topology.graph, strategy="largest_first")
    colour = np.array([colours[node] for node in range(layout.n)])
    first, second = ends[:, 0], ends[:, 1]
    first_has_lower_colour = colour[first] < colour[second]
    first_wins_tie = (colour[first] == colour[second]) & (first < second)
    return np.where(first_has_lower_colour | first_wins_tie, 0, 1)


class Gossip:
    """Exchanges of one rank's nodes.

    A message is stored in memory that both ends share, or in a buffer of its row. It is sent, or the other end has read
    it, before the row writes its next message. Only this thread writes messages.

    Args:
        row: `[n]`, the row of each node number, negative for nodes of other ranks.
        ends: `[m, 2]` node numbers.
        side: from `starts`.
        lock: held while the state is read or changed. Gradients use it, too.
        follows_links: whether `n_planned` and `busy_seconds` include the effects of waiting for answers.
    """

    def __init__(
        self, layout: Layout, row: Ints, ends: Ints, side: Ints, moves: Moves, log: Log, connections: Mesh,
        lock: threading.Lock, follows_links: bool,
    ) -> None:  # fmt: skip
        self._row_of_node = row  # `[n]`: the row of each node, negative for nodes of other ranks
        self._ends = ends  # `[m, 2]`: the two nodes of each edge
        self._starting_side = side  # `[m]`: which of these two nodes starts the exchanges, 0 or 1
        self._moves = moves  # the state of the rows, and the functions that update it
        self._log = log
        self._mesh = connections
        self._lock = lock
        self._follows_links = follows_links
        self._n_excused = 0  # exchanges that this `serve` has dropped because of slow links, and that may be missing
        self._nodes = layout.nodes
        # `[m, 2]`: the rank of both ends of each edge.
        self._rank_of_end = layout.owner(layout.topology.position[ends])
        # In an exchange, one node offers its message, and the other answers with its own. While a node waits for an
        # answer, two queues hold the offers that it receives, and the edges over which it is due to make an offer.
        self._awaits_answer = np.zeros(layout.rows, bool)
        self._waiting_offers: list[deque[Frame]] = [deque() for _ in range(layout.rows)]
        self._due_edges: list[deque[int]] = [deque() for _ in range(layout.rows)]
        self.postponed_edges: list[int] = []  # the exchanges that were still due when the time was up
        self._next_offer_number = np.zeros(len(ends), np.int64)
        # Completed exchanges of each edge. Only the rank of the edge's first node counts them, so none counts twice.
        self.n_exchanges_by_edge = np.zeros(len(ends), np.int64)
        self.n_planned = 0  # the exchanges that the latest `serve` has made or dropped, without those it has postponed
        self.is_finite = True  # whether all exchanges have given finite values
        self.is_cancelled = False  # makes `serve` stop at once
        self._offered_at = [0.0] * layout.rows
        self.restart_timing()

    def restart_timing(self) -> None:
        """Set `busy_seconds` to 0."""
        self._waiting_seconds = [0.0] * len(self._nodes)
        self._cpu_seconds = 0.0

    @property
    def busy_seconds(self) -> float:
        """The least time that the exchanges needed: all round trips of one node, or the CPU time of `serve`."""
        return max(self._cpu_seconds, *self._waiting_seconds) if self._follows_links else self._cpu_seconds

    def serve(self, ticks: Batch, now: Callable[[], float], until: float, unit: float) -> None:
        """Exchange messages until the time is up, and then until no node waits for another one.

        After the time `until`, a rank becomes quiet: it has no exchange in progress, starts none, and tells its peers
        so. It still answers their offers until all of them are quiet, too. If `is_cancelled` is set, stop at once.

        Args:
            ticks: clock ticks of the edges that start on this rank, ordered by time.
            now: this rank's clock, in units of time.
            unit: seconds of one unit.
        """
        self._now = now
        self._n_excused = 0
        cpu_at_start = time.thread_time()
        quiet_peers = set()
        next_tick = 0  # an index into `ticks`
        is_quiet = False
        postponed, self.postponed_edges = self.postponed_edges, []
        for edge in postponed:
            self._tick(edge)
        while not self.is_cancelled:
            # Start the exchanges that are due. Ticks that become due meanwhile are left for the next pass, so that
            # other ranks get their answers first.
            pass_start = now()
            while next_tick < len(ticks.time) and ticks.time[next_tick] <= pass_start and pass_start < until:
                self._tick(int(ticks.edge[next_tick]))
                next_tick += 1

            # Stop once this rank and all its peers are quiet.
            t = now()
            is_time_up = t >= until
            if is_time_up and not is_quiet:
                is_quiet = self._try_to_become_quiet()
            if is_quiet and quiet_peers.issuperset(self._mesh.peers):
                self.n_planned = len(postponed) + len(ticks.time) - len(self.postponed_edges) - self._n_excused
                self._cpu_seconds += time.thread_time() - cpu_at_start
                return

            # Wait for messages, at most until the next tick, and handle them.
            if is_time_up:
                wait_seconds = SHUTDOWN_POLL_SECONDS
            else:
                next_time = ticks.time[next_tick] if next_tick < len(ticks.time) else until
                wait_seconds = (min(next_time, until) - t) * unit
            for rank, frame in self._mesh.arrived(min(wait_seconds, CANCEL_POLL_SECONDS)):
                if frame.kind == mesh.QUIET:
                    quiet_peers.add(rank)
                elif frame.kind == mesh.OFFER:
                    self._receive_offer(frame)
                else:
                    self._receive_answer(frame)

    def _try_to_become_quiet(self) -> bool:
        """Postpone the exchanges that have not started. If none is in progress, tell the peers and return True.

        This rank is then quiet: it starts no more exchanges, and only answers those of others.
        """
        for queue in self._due_edges:
            self.postponed_edges += islice(queue, MOST_POSTPONED)
            if not self._follows_links:
                self._n_excused += max(len(queue) - MOST_POSTPONED, 0)
            queue.clear()
        has_unanswered_outgoing_offer = self._awaits_answer.any()
        has_unanswered_incoming_offer = any(self._waiting_offers)
        if has_unanswered_outgoing_offer or has_unanswered_incoming_offer:
            return False
        for rank in self._mesh.peers:
            # Only the kind of this frame matters. Its other fields are placeholders.
            self._mesh.send(rank, Frame(mesh.QUIET, edge=0, number=0, depth=0, m=np.empty(0)))
        return True

    def _tick(self, edge: int) -> None:
        """Start an exchange over an edge whose clock has ticked: its starting node offers its message to the other end.

        If the node still waits for the answer to an earlier offer, the edge is queued.
        """
        starting_node = self._ends[edge, self._starting_side[edge]]
        row = int(self._row_of_node[starting_node])
        if self._awaits_answer[row]:
            self._due_edges[row].append(edge)
        else:
            self._send_offer(row, edge)

    def _send_offer(self, row: int, edge: int) -> None:
        """Send a row's message to the other end of an edge. The row joins no other exchange until the answer."""
        self._awaits_answer[row] = True
        self._offered_at[row] = time.perf_counter()
        number = int(self._next_offer_number[edge])
        self._next_offer_number[edge] += 1
        with self._lock:
            t = self._now()
            message = self._outgoing_buffer(row, edge)
            # The depth is the length of the longest chain of exchanges that led to the message.
            depth = self._moves.write_message(row, t, message)
            self._log.add(int(self._nodes[row]), OFFER, t, edge, number)

        offer = Frame(mesh.OFFER, edge, number, depth, message)
        receiving_side = 1 - self._starting_side[edge]
        if self._is_on_this_rank(edge, receiving_side):
            self._receive_offer(offer)
        else:
            self._mesh.send(int(self._rank_of_end[edge, receiving_side]), offer)

    def _is_on_this_rank(self, edge: int, side: int) -> bool:
        """Return whether this rank has the node at one side of an edge, 0 or 1."""
        return bool(self._row_of_node[self._ends[edge, side]] >= 0)

    def _outgoing_buffer(self, row: int, edge: int) -> NDArray:
        """Return the buffer for the messages that a row sends over an edge.

        If the two ends of the edge share memory, the buffer lies there. Otherwise, it is the row's own buffer.
        """
        shared_memory = self._mesh.slots.get(edge)
        return self._moves.message(row) if shared_memory is None else shared_memory.outgoing

    def _receive_offer(self, frame: Frame) -> None:
        """Accept an offer that has arrived, or queue it while its receiver waits for an answer."""
        receiving_side = 1 - self._starting_side[frame.edge]
        receiver = self._ends[frame.edge, receiving_side]
        row = int(self._row_of_node[receiver])
        if self._awaits_answer[row]:
            self._waiting_offers[row].append(frame)
        else:
            self._accept(row, frame)

    def _accept(self, row: int, offer: Frame) -> None:
        """Complete the exchange at the node that has received an offer, and send its message as the answer."""
        edge = offer.edge
        # The two nodes of an edge are its sides 0 and 1. The node that starts an exchange makes the offer.
        offering_side = self._starting_side[edge]
        with self._lock:
            t = self._now()
            message = self._outgoing_buffer(row, edge)
            # The depth is the length of the longest chain of exchanges that led to the message.
            depth = self._moves.write_message(row, t, message)
            self._finish_exchange(row, t, own_side=1 - offering_side, sent=message, received=offer)
            self._log.add(int(self._nodes[row]), ACCEPT, t, edge, offer.number)
        answer = Frame(mesh.ANSWER, edge, offer.number, depth, message)
        if self._is_on_this_rank(edge, offering_side):
            self._receive_answer(answer)
        else:
            self._mesh.send(int(self._rank_of_end[edge, offering_side]), answer)

    def _finish_exchange(self, row: int, t: float, own_side: int, sent: NDArray, received: Frame) -> None:
        """Update a row at time t with both messages of an exchange, and count the exchange.

        `own_side` is 0 if the row's node is the first end of the edge, and 1 otherwise. The caller holds the lock.
        """
        is_first_end = bool(own_side == 0)
        is_finite = self._moves.finish_exchange(
            row, t, received.edge, first=is_first_end, own=sent, theirs=received.m, depth=received.depth
        )
        self.is_finite &= is_finite
        # Only one end counts the exchange, so that it does not count twice.
        if is_first_end:
            self.n_exchanges_by_edge[received.edge] += 1

    def _receive_answer(self, answer: Frame) -> None:
        """Complete an exchange that a node has offered, and let the node catch up with what was queued meanwhile."""
        edge = answer.edge
        own_side = self._starting_side[edge]
        row = int(self._row_of_node[self._ends[edge, own_side]])
        with self._lock:
            t = self._now()
            self._finish_exchange(row, t, own_side, sent=self._outgoing_buffer(row, edge), received=answer)
            self._log.add(int(self._nodes[row]), ANSWER, t, edge, answer.number)
        self._waiting_seconds[row] += time.perf_counter() - self._offered_at[row]

        # First answer the offers of other nodes, then make the node's own next offer. An answer within this rank is
        # handled at once and may set off further exchanges, so `_awaits_answer` is checked again each time.
        self._awaits_answer[row] = False
        while self._waiting_offers[row] and not self._awaits_answer[row]:
            self._accept(row, self._waiting_offers[row].popleft())
        if self._due_edges[row] and not self._awaits_answer[row]:
            self._send_offer(row, self._due_edges[row].popleft())
