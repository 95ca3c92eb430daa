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
_HEADER_BYTES = 3 * _WORD_BYTES  # the numbers of open and of sent messages, and the length of each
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
            n_sent, sends = {}, {}
            for peer in n_open:
                entries = np.flatnonzero(peer_of_event[started] == peer)
                n_sent[peer] = len(entries)
                header = np.array([n_open[peer], len(entries), self._dim], np.int64)
                parts = header, number_of_event[started[entries]], depths[entries], messages[entries]
                sends[peer] = np.concatenate([as_bytes(part) for part in parts])
            received = self._layout.transport.start_any(sends, sends.keys())()
            for peer in sends:
                numbers, slots = self._put_into_inbox(received.pop(peer), peer, n_open[peer])
                slot_of_reply[events_with[peer][numbers]] = slots
                n_open[peer] -= n_sent[peer] + len(numbers)
            n_open = {peer: left for peer, left in n_open.items() if left}

            # 3. Complete the exchanges that now have both messages.
            is_ready = is_sent[incomplete] & (slot_of_reply[incomplete] != _NOT_ARRIVED)
            if is_ready.any():
                ready, incomplete = incomplete[is_ready], incomplete[~is_ready]
                non_finite = self._executor.complete_exchanges(batch, ready, self._inbox, slot_of_reply[ready])
                first_non_finite = min(first_non_finite, non_finite)
                self._free_slots = np.concatenate([self._free_slots, slot_of_reply[ready]])
        return first_non_finite if first_non_finite < n_events else -1

    def _put_into_inbox(self, received: NDArray[np.uint8], peer: int, n_open: int) -> tuple[Ints, Ints]:
        """Store a peer's messages of one pass. Return the numbers of their exchanges, and their slots in the inbox.

        Raises:
            RunError: two ranks disagree on the number of messages still open between them, or on their length.
        """
        peer_open, count, peer_dim = received[:_HEADER_BYTES].view(np.int64).tolist()
        if peer_open != n_open or peer_dim != self._dim:
            raise RunError(
                f"ranks disagree on the events between them: rank {self._layout.rank} has {n_open} messages"
                f" of {self._dim} numbers open with rank {peer}, which has {peer_open} of {peer_dim}; is the"
                " scenario the same on every host?"
            )
        messages_begin = _HEADER_BYTES + 2 * _WORD_BYTES * count
        numbers, depths = received[_HEADER_BYTES:messages_begin].view(np.int64).reshape(2, count)
        slots = self._take_free_slots(count)
        self._inbox.depth[slots] = depths
        self._inbox.message[slots] = received[messages_begin:].view(self._dtype).reshape(count, self._dim)
        return numbers.copy(), slots  # A view would keep all received bytes in memory.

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
