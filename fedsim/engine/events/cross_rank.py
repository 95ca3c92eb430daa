"""Events on several ranks: every rank runs the events of its own nodes, and exchanges messages with the other ranks.

Both ranks of a pair see the same exchanges between their nodes, in the same order, because the clocks do not depend on
anything else. They process a window of events in passes. In each pass, a rank runs all events that are ready. Then the
two ranks send each other the messages of all exchanges that they have started, until every exchange of the window has
both messages. A rank only waits for ranks with which it has an open exchange.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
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
# Number of int64 words in the header that two ranks exchange in each pass; see `_exchange_headers`.
N_HEADER_WORDS = 3
_WORD_BYTES = 8  # size of an int64
_NOT_ARRIVED = -1  # replaces the inbox slot of a message that has not been received yet


@dataclass
class _OpenMessages:
    """The numbers of messages that this rank still has to send to a peer and to receive from it."""

    to_send: int
    to_receive: int

    @property
    def total(self) -> int:
        return self.to_send + self.to_receive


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
        """Prepare to exchange messages of `dim` numbers with other ranks.

        `executor` runs the events of this rank's own nodes. `ends [m, 2]` has the two nodes of each edge.
        """
        self._executor = executor
        self._layout = layout
        self._dim = dim
        self._dtype = dtype
        position_of_ends = layout.topology.position[ends]  # Each rank holds one range of positions.
        self._rank_of_ends = layout.owner(position_of_ends)
        # A received message waits in a row ("slot") of the inbox until it is used. The inbox grows when it is full.
        # Each message carries its sender's `depth`: the number of exchanges that had to happen one after another
        # before it. The receiver needs that number to update its own depth.
        self._inbox = Inbox(message=np.zeros((0, dim), dtype), depth=np.zeros(0, np.int64))
        self._free_slots = np.zeros(0, np.int64)

    def play(self, batch: Batch) -> int:
        """Run a batch, and return the index of the first event with a value that is not finite, or -1.

        Each pass runs the events that need not wait, exchanges messages with the other ranks, and applies the replies.
        """
        n_events = len(batch.time)
        remaining = np.arange(n_events)
        first_non_finite = n_events  # The index `n_events` stands for none, here and in the results of the steps below.
        self._prepare_exchanges(batch)
        # `_open_messages` is empty once every message of the batch has been sent and received.
        while len(remaining) or self._open_messages:
            remaining, non_finite = self._executor.run_ready_events(batch, remaining)
            first_non_finite = min(first_non_finite, non_finite)

            self._send_and_receive(*self._executor.started_exchanges(batch))

            non_finite = self._complete_ready_exchanges(batch)
            first_non_finite = min(first_non_finite, non_finite)
        return first_non_finite if first_non_finite < n_events else -1

    def _complete_ready_exchanges(self, batch: Batch) -> int:
        """Apply every exchange whose own message has been sent and whose peer's message has arrived.

        Return the index of the first such event with a value that is not finite. If there is none, return the number of
        events in the batch, so that callers can take a minimum.
        """
        has_arrived = self._inbox_slot[self._incomplete_exchanges] != _NOT_ARRIVED
        is_ready = self._has_sent_message[self._incomplete_exchanges] & has_arrived
        ready = self._incomplete_exchanges[is_ready]
        if not len(ready):
            return len(batch.time)
        slots = self._inbox_slot[ready]
        first_non_finite = self._executor.complete_exchanges(batch, ready, self._inbox, slots)
        self._free_slots = np.concatenate([self._free_slots, slots])
        self._incomplete_exchanges = self._incomplete_exchanges[~is_ready]
        return first_non_finite

    def _prepare_exchanges(self, batch: Batch) -> None:
        """Find and number the exchanges of a batch that involve another rank, and reset their progress."""
        n_events = len(batch.time)
        self._find_remote_exchanges(batch)
        self._number_exchanges_by_peer(n_events)
        self._reset_progress(n_events)

    def _find_remote_exchanges(self, batch: Batch) -> None:
        """Record which events of a batch are exchanges with another rank (the peer), and with which rank."""
        is_first_end_remote = batch.first_row == REMOTE
        is_second_end_remote = batch.second_row == REMOTE
        remote_events = np.flatnonzero(is_first_end_remote | is_second_end_remote)
        ranks_of_ends = self._rank_of_ends[batch.edge[remote_events]]
        peers = np.where(is_first_end_remote[remote_events], ranks_of_ends[:, 0], ranks_of_ends[:, 1])

        self._incomplete_exchanges: Ints = remote_events
        self._peer_of_event = np.full(len(batch.time), -1, np.int64)  # Events within this rank keep the -1.
        self._peer_of_event[remote_events] = peers
        self._events_with = {int(peer): remote_events[peers == peer] for peer in np.unique(peers)}

    def _number_exchanges_by_peer(self, n_events: int) -> None:
        """Number the exchanges with each other rank in the order of the batch, which is the same on both ranks."""
        self._exchange_number = np.full(n_events, -1, np.int64)  # Events within this rank keep the -1.
        for events in self._events_with.values():
            self._exchange_number[events] = np.arange(len(events))

    def _reset_progress(self, n_events: int) -> None:
        """Record that no message of a new batch of events has been sent or received yet."""
        self._has_sent_message = np.zeros(n_events, bool)
        self._inbox_slot = np.full(n_events, _NOT_ARRIVED, np.int64)  # the slot of the peer's message for each event
        self._open_messages = {
            peer: _OpenMessages(to_send=len(events), to_receive=len(events))
            for peer, events in self._events_with.items()
        }

    def _send_and_receive(self, events: Ints, messages: NDArray, depths: Ints) -> None:
        """Send the messages of started exchanges to the ranks that need them, and receive theirs.

        The three arguments have an entry for each exchange: its index in the batch, its message, and the length of the
        sender's longest chain of exchanges so far.
        """
        self._has_sent_message[events] = True
        unfinished_peers = self._open_messages.keys()  # the ranks with messages left to send or to receive
        # An entry is an index into the three arguments.
        entries_by_peer = {peer: np.flatnonzero(self._peer_of_event[events] == peer) for peer in unfinished_peers}
        sent_counts = {peer: len(entries) for peer, entries in entries_by_peer.items()}
        # The ranks first announce their numbers of messages, so that each can allocate the space to receive them.
        received_counts = self._exchange_headers(sent_counts)
        bodies = {
            peer: self._pack(events[entries], messages[entries], depths[entries])
            for peer, entries in entries_by_peer.items()
            if len(entries)
        }
        self._exchange_packed_messages(bodies, received_counts)
        self._subtract_from_open_messages(sent_counts, received_counts)

    def _exchange_headers(self, sent_counts: dict[int, int]) -> dict[int, int]:
        """Tell each peer rank how many messages it is about to get. Return how many each peer is about to send.

        A header has three integers: the messages of this batch that the two ranks still owe each other, the messages
        that follow now, and the length of a message. The first and the last let both ranks check that they agree.
        """
        own_headers = {
            peer: np.array([open_messages.total, sent_counts[peer], self._dim], np.int64)
            for peer, open_messages in self._open_messages.items()
        }
        received = {peer: np.empty(N_HEADER_WORDS * _WORD_BYTES, np.uint8) for peer in self._open_messages}
        self._layout.transport.exchange({peer: as_bytes(header) for peer, header in own_headers.items()}, received)
        return {
            peer: self._announced_count(peer, own_headers[peer], received[peer].view(np.int64))
            for peer in self._open_messages
        }

    def _exchange_packed_messages(self, bodies: dict[int, NDArray[np.uint8]], received_counts: dict[int, int]) -> None:
        """Send each peer rank its messages, packed into the byte array `bodies[peer]`, and put theirs into the inbox.

        `received_counts` has the number of messages that each peer has announced.
        """
        # Two int64 come with a message: the index of its exchange, and the longest chain of exchanges before it.
        message_bytes = 2 * _WORD_BYTES + self._dim * self._dtype.itemsize
        received = {peer: np.empty(count * message_bytes, np.uint8) for peer, count in received_counts.items() if count}
        self._layout.transport.exchange(bodies, received)
        for peer, body in received.items():
            self._unpack_into_inbox(peer, body, received_counts[peer])

    def _subtract_from_open_messages(self, sent_counts: dict[int, int], received_counts: dict[int, int]) -> None:
        """Subtract the messages of a pass from the open ones, and drop the peers with which none is open."""
        for peer, open_messages in list(self._open_messages.items()):
            open_messages.to_send -= sent_counts[peer]
            open_messages.to_receive -= received_counts[peer]
            if open_messages.total == 0:
                del self._open_messages[peer]

    def _announced_count(self, peer: int, own_header: Ints, peer_header: Ints) -> int:
        """Return the number of messages that a peer rank is about to send, according to its header.

        Raise RunError if the two ranks disagree on the number of messages still open between them, or on their length.
        """
        own_open, _, own_dim = own_header
        peer_open, announced, peer_dim = peer_header
        if peer_open != own_open or peer_dim != own_dim:
            raise RunError(
                f"ranks disagree on the events between them: rank {self._layout.rank} has {own_open} messages of"
                f" {own_dim} numbers open with rank {peer}, which has {peer_open} of {peer_dim}; is the scenario the"
                " same on every host?"
            )
        return int(announced)

    def _pack(self, events: Ints, messages: NDArray, depths: Ints) -> NDArray[np.uint8]:
        """Return the bytes to send to one peer rank, which reads them with `_unpack_into_inbox`.

        They hold three arrays, each with an entry for each of the `events`: its index among the exchanges with this
        peer, the sender's depth (the length of its longest chain of exchanges so far), and the message.
        """
        parts = self._exchange_number[events], depths, np.ascontiguousarray(messages)
        return np.concatenate([as_bytes(part) for part in parts])

    def _unpack_into_inbox(self, peer: int, body: NDArray[np.uint8], count: int) -> None:
        """Put the `count` messages that a peer rank has packed into `body` into free slots of the inbox.

        `body` has three arrays, each with an entry per message: the index among the exchanges with this peer (int64),
        the sender's depth (int64, its longest chain of exchanges so far), and the message itself.
        """
        depths_begin = _WORD_BYTES * count
        messages_begin = 2 * _WORD_BYTES * count
        exchange_numbers = body[:depths_begin].view(np.int64)
        depths = body[depths_begin:messages_begin].view(np.int64)
        messages = body[messages_begin:].view(self._dtype).reshape(count, self._dim)

        slots = self._take_free_slots(count)
        events = self._events_with[peer][exchange_numbers]
        self._inbox_slot[events] = slots
        self._inbox.depth[slots] = depths
        self._inbox.message[slots] = messages

    def _take_free_slots(self, count: int) -> Ints:
        """Return `count` slots of the inbox, which are then no longer free. The inbox grows if it has too few."""
        if len(self._free_slots) < count:
            self._grow_inbox(count)
        slots = self._free_slots[:count]
        self._free_slots = self._free_slots[count:]
        return slots

    def _grow_inbox(self, count: int) -> None:
        """Add at least `count` free slots to the inbox, and at least double it."""
        n_slots = len(self._inbox.depth)
        n_new = max(count, n_slots)
        message = np.concatenate([self._inbox.message, np.zeros((n_new, self._dim), self._dtype)])
        self._inbox = Inbox(message, np.concatenate([self._inbox.depth, np.zeros(n_new, np.int64)]))
        self._free_slots = np.concatenate([self._free_slots, np.arange(n_slots, n_slots + n_new)])


class NonFiniteEvent(NamedTuple):
    """An event that has produced a value that is not finite. `number` is its index among the events of the run."""

    time: float
    node: int
    number: int


def earliest_of_all_ranks(
    own_time: float, own_node: int, n_own_events_before: Callable[[float], int], layout: Layout
) -> NonFiniteEvent:
    """Return the earliest event on any rank with a non-finite value. Its time is infinite if there is none.

    All ranks must call this together.

    Args:
        own_time: the time of this rank's first such event, or infinity.
        own_node: the node of that event.
        n_own_events_before: returns the number of this rank's events before a time.
    """
    time_and_node_by_rank = layout.transport.gather(np.array([own_time, float(own_node)]))
    earliest_time, earliest_node = min((float(time), int(node)) for time, node in time_and_node_by_rank)
    if not np.isfinite(earliest_time):
        return NonFiniteEvent(earliest_time, earliest_node, number=0)
    n_earlier_by_rank = layout.transport.gather(np.array([n_own_events_before(earliest_time)], np.int64))
    return NonFiniteEvent(earliest_time, earliest_node, number=int(np.sum(n_earlier_by_rank)))
