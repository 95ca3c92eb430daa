"""Events on several ranks: every rank runs the events of its own nodes, and exchanges messages with the other ranks.

Both ranks of a pair see the same exchanges between their nodes, in the same order, because the clocks do not depend on
anything else. They process a window of events in passes. In each pass, a rank runs all events that are ready. Then the
two ranks send each other the messages of all exchanges that they have started, until every exchange of the window has
both messages. A rank only waits for ranks with which it has an open exchange.

A message carries the *depth* of its sender: the length of its longest chain of exchanges so far.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.events.clocks import REMOTE
from fedsim.errors import RunError
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from fedsim.engine.events.clocks import Batch
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
_WORD_BYTES = 8  # size of an int64
_NOT_ARRIVED = -1  # replaces the inbox slot of a message that has not been received yet


class Inbox(NamedTuple):
    """Unused messages from other ranks: `message [slots, dim]`, `depth [slots]`."""

    message: NDArray
    depth: Ints


class LocalExecutor(Protocol):
    """Runs the events of this rank's rows, one pass at a time."""

    def run_ready_events(self, batch: Batch, remaining: Ints) -> tuple[Ints, int]:
        """Run all ready events. Return the others, and the first non-finite one (or else the number of events)."""
        ...

    def started_exchanges(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        """Return the exchanges with other ranks that the last pass started.

        The arrays have an entry for each exchange: its index in the batch, its message `[dim]`, and the length of the
        sender's longest chain of exchanges so far (its depth).
        """
        ...

    def complete_exchanges(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        """Complete exchanges with the messages at `slots` of the inbox, and return the first non-finite event."""
        ...


class CrossRankExchanges:
    """Runs batches of events on several ranks.

    Args:
        executor: runs the events of this rank's rows.
        ends: `[m, 2]` node numbers of all edges.
        dim, dtype: length and type of a message.
    """

    def __init__(self, executor: LocalExecutor, layout: Layout, ends: Ints, dim: int, dtype: np.dtype) -> None:
        self._executor = executor
        self._layout = layout
        self._dim = dim
        self._dtype = dtype
        self._rank_of_ends = layout.owner(layout.topology.position[ends])
        # A received message waits in a row ("slot") of the inbox until this rank has started the same exchange.
        self._inbox = Inbox(message=np.zeros((0, dim), dtype), depth=np.zeros(0, np.int64))
        self._free_slots = np.zeros(0, np.int64)

    def play(self, batch: Batch) -> int:
        """Run a batch, and return the index of the first event with a value that is not finite, or -1."""
        n_events = len(batch.time)

        # Find the exchanges with each other rank (peer). Both ranks number them alike, in the order of the batch.
        incomplete = np.flatnonzero((batch.first_row == REMOTE) | (batch.second_row == REMOTE))
        ranks_of_ends = self._rank_of_ends[batch.edge[incomplete]]
        peers = np.where(batch.first_row[incomplete] == REMOTE, ranks_of_ends[:, 0], ranks_of_ends[:, 1])
        events_with = {int(peer): incomplete[peers == peer] for peer in np.unique(peers)}
        peer_of_event, number_of_event = np.full((2, n_events), -1, np.int64)
        for peer, events in events_with.items():
            peer_of_event[events] = peer
            number_of_event[events] = np.arange(len(events))

        # The messages that this rank still has to send to a peer or to receive from it. Finished peers are left out.
        n_open = {peer: 2 * len(events) for peer, events in events_with.items()}
        is_sent = np.zeros(n_events, bool)
        slot_of_reply = np.full(n_events, _NOT_ARRIVED, np.int64)
        remaining = np.arange(n_events)
        first_non_finite = n_events
        while len(remaining) or n_open:
            # 1. Run the events that need not wait.
            remaining, non_finite = self._executor.run_ready_events(batch, remaining)
            first_non_finite = min(first_non_finite, non_finite)

            # 2. Send the messages of the exchanges that this has started, and receive those of the peers.
            started, messages, depths = self._executor.started_exchanges(batch)
            is_sent[started] = True
            n_sent, bodies = {}, {}
            for peer in n_open:
                entries = np.flatnonzero(peer_of_event[started] == peer)
                n_sent[peer] = len(entries)
                if len(entries):
                    bodies[peer] = _packed(number_of_event[started[entries]], depths[entries], messages[entries])
            n_received = self._exchange_headers(n_open, n_sent)
            for peer, (numbers, slots) in self._exchange_bodies(bodies, n_received).items():
                slot_of_reply[events_with[peer][numbers]] = slots
            n_open = {peer: left for peer in n_open if (left := n_open[peer] - n_sent[peer] - n_received[peer])}

            # 3. Complete the exchanges that now have both messages.
            is_ready = is_sent[incomplete] & (slot_of_reply[incomplete] != _NOT_ARRIVED)
            if is_ready.any():
                ready, incomplete = incomplete[is_ready], incomplete[~is_ready]
                non_finite = self._executor.complete_exchanges(batch, ready, self._inbox, slot_of_reply[ready])
                first_non_finite = min(first_non_finite, non_finite)
                self._free_slots = np.concatenate([self._free_slots, slot_of_reply[ready]])
        return first_non_finite if first_non_finite < n_events else -1

    def _exchange_headers(self, n_open: dict[int, int], n_sent: dict[int, int]) -> dict[int, int]:
        """Tell each peer how many messages it is about to get. Return how many each peer is about to send.

        Raises:
            RunError: two ranks disagree on the number of messages still open between them, or on their length.
        """
        own_headers = {peer: as_bytes(np.array([n_open[peer], n_sent[peer], self._dim], np.int64)) for peer in n_open}
        headers = {peer: np.empty_like(header) for peer, header in own_headers.items()}
        self._layout.transport.exchange(own_headers, headers)
        n_received = {}
        for peer, header in headers.items():
            peer_open, n_received[peer], peer_dim = header.view(np.int64).tolist()
            if peer_open != n_open[peer] or peer_dim != self._dim:
                raise RunError(
                    f"ranks disagree on the events between them: rank {self._layout.rank} has {n_open[peer]} messages"
                    f" of {self._dim} numbers open with rank {peer}, which has {peer_open} of {peer_dim}; is the"
                    " scenario the same on every host?"
                )
        return n_received

    def _exchange_bodies(
        self, bodies: dict[int, NDArray[np.uint8]], n_received: dict[int, int]
    ) -> dict[int, tuple[Ints, Ints]]:
        """Send each peer its `_packed` messages, and put theirs into the inbox.

        Returns:
            For each peer that has sent messages, the numbers of their exchanges and their slots in the inbox.
        """
        message_bytes = 2 * _WORD_BYTES + self._dim * self._dtype.itemsize
        received = {peer: np.empty(count * message_bytes, np.uint8) for peer, count in n_received.items() if count}
        self._layout.transport.exchange(bodies, received)
        arrivals = {}
        for peer, body in received.items():
            count = n_received[peer]
            messages_begin = 2 * _WORD_BYTES * count
            numbers, depths = body[:messages_begin].view(np.int64).reshape(2, count)
            slots = self._take_free_slots(count)
            self._inbox.depth[slots] = depths
            self._inbox.message[slots] = body[messages_begin:].view(self._dtype).reshape(count, self._dim)
            arrivals[peer] = numbers.copy(), slots  # A view would keep the whole body in memory.
        return arrivals

    def _take_free_slots(self, count: int) -> Ints:
        """Return `count` slots of the inbox, which are then no longer free. If it has too few, it at least doubles."""
        if len(self._free_slots) < count:
            n_slots = len(self._inbox.depth)
            n_new = max(count, n_slots)
            message = np.concatenate([self._inbox.message, np.zeros((n_new, self._dim), self._dtype)])
            self._inbox = Inbox(message, np.concatenate([self._inbox.depth, np.zeros(n_new, np.int64)]))
            self._free_slots = np.concatenate([self._free_slots, np.arange(n_slots, n_slots + n_new)])
        slots, self._free_slots = self._free_slots[:count], self._free_slots[count:]
        return slots


def _packed(numbers: Ints, depths: Ints, messages: NDArray) -> NDArray[np.uint8]:
    """Return the bytes for one peer: the numbers of the exchanges, the senders' depths, and then the messages."""
    return np.concatenate([as_bytes(numbers), as_bytes(depths), as_bytes(np.ascontiguousarray(messages))])
