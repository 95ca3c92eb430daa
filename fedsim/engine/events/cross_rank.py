"""Events on several ranks: every rank runs the events of its own nodes, and exchanges messages with the other ranks.

Both ranks of a pair see the same exchanges between their nodes, in the same order, because the clocks do not depend on
anything else. They process a window of events in passes. In each pass, a rank runs all events that are ready. Then the
two ranks send each other the messages of all exchanges that they have started, until every exchange of the window has
both messages. A rank only waits for ranks with which it has an open exchange.
"""

from __future__ import annotations

from collections.abc import Callable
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
# Number of int64 words at the start: messages of open exchanges of the two ranks, messages that follow, and dim.
HEADER = 3


class Inbox(NamedTuple):
    """Unused messages from other ranks: `message [slots, dim]`, `depth [slots]`."""

    message: NDArray
    depth: Ints


class LocalExecutor(Protocol):
    """Runs the events of this rank's rows, one pass at a time."""

    def step(self, batch: Batch, left: Ints) -> tuple[Ints, int]:
        """Run all ready events. Return the others, and the first bad event (without one, the number of events)."""
        ...

    def sent(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        """Return the exchanges with other ranks that the last step started: events, messages `[., dim]`, depths."""
        ...

    def meet(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        """Complete exchanges with the messages at `slots` of the inbox, and return the first bad event."""
        ...


class CrossRankExchanges:
    """Runs batches of events on several ranks.

    Args:
        hand: runs the events of this rank's rows.
        ends: `[m, 2]` node numbers of all edges.
        dim, dtype: length and type of a message.
    """

    def __init__(self, hand: LocalExecutor, layout: Layout, ends: Ints, dim: int, dtype: np.dtype) -> None:
        self._hand = hand
        self._layout = layout
        self._dim = dim
        self._dtype = dtype
        self._owner = layout.owner(layout.topology.position[ends])
        self._inbox = Inbox(np.zeros((0, dim), dtype), np.zeros(0, np.int64))
        self._unused = np.zeros(0, np.int64)

    def play(self, batch: Batch) -> int:
        """Run a batch, and return the place of the first event with a value that is not finite, or -1."""
        remaining = np.arange(len(batch.time))
        first_bad = len(batch.time)
        self._open(batch)
        while len(remaining) or self._peers:
            # Each pass runs the events that need not wait, exchanges messages with the peers, and completes exchanges.
            remaining, bad_of_step = self._hand.step(batch, remaining)
            events, messages, depths = self._hand.sent(batch)
            self._begun[events] = True
            self._trade(events, messages, depths)
            is_ready = self._begun[self._events] & (self._slot[self._events] >= 0)  # Both messages exist.
            ready = self._events[is_ready]
            if len(ready):
                slots = self._slot[ready]
                bad_of_step = min(bad_of_step, self._hand.meet(batch, ready, self._inbox, slots))
                self._unused = np.concatenate([self._unused, slots])
                self._events = self._events[~is_ready]
            first_bad = min(first_bad, bad_of_step)
        return first_bad if first_bad < len(batch.time) else -1

    def _open(self, batch: Batch) -> None:
        """Number the exchanges with every other rank, in the order that both ranks see."""
        crossing = (batch.a == REMOTE) | (batch.b == REMOTE)
        self._events: Ints = np.flatnonzero(crossing)
        owner = self._owner[batch.edge[self._events]]
        peer = np.where(batch.a[self._events] == REMOTE, owner[:, 0], owner[:, 1])
        # `_of[r]` lists the events shared with rank r. The place of an event in this list, `_order`, is its number.
        self._of = {int(r): self._events[peer == r] for r in np.unique(peer)}
        self._peer, self._order = np.full((2, len(batch.time)), -1, np.int64)
        self._peer[self._events] = peer
        for events in self._of.values():
            self._order[events] = np.arange(len(events))
        self._begun = np.zeros(len(batch.time), bool)
        # This is the inbox slot of the peer's message for each event, or -1 until the message arrives.
        self._slot = np.full(len(batch.time), -1, np.int64)
        # For each peer: how many messages this rank still has to send, and to receive.
        self._peers = {r: [len(events), len(events)] for r, events in self._of.items()}

    def _trade(self, events: Ints, messages: NDArray, depths: Ints) -> None:
        """Send the messages of started exchanges to the ranks that need them, and receive theirs."""
        chosen = {peer: np.flatnonzero(self._peer[events] == peer) for peer in self._peers}
        # The headers come first, because a receiver must know the number of messages.
        heads = {
            peer: np.array([sum(self._peers[peer]), len(chosen[peer]), self._dim], np.int64) for peer in self._peers
        }
        received_heads = {peer: np.empty(HEADER * 8, np.uint8) for peer in self._peers}
        self._layout.transport.exchange({peer: as_bytes(head) for peer, head in heads.items()}, received_heads)
        counts = {peer: self._count(peer, heads[peer], received_heads[peer].view(np.int64)) for peer in self._peers}
        sends = {
            peer: self._pack(events[indices], messages[indices], depths[indices])
            for peer, indices in chosen.items()
            if len(indices)
        }
        message_bytes = 16 + self._dim * self._dtype.itemsize  # with its number and its depth, both int64
        receives = {peer: np.empty(count * message_bytes, np.uint8) for peer, count in counts.items() if count}
        self._layout.transport.exchange(sends, receives)
        for peer, body in receives.items():
            self._unpack(peer, body, counts[peer])
        for peer in list(self._peers):
            # These are the numbers of messages that remain to be sent and received.
            self._peers[peer][0] -= len(chosen[peer])
            self._peers[peer][1] -= counts[peer]
            if sum(self._peers[peer]) == 0:
                del self._peers[peer]

    def _count(self, peer: int, mine: Ints, theirs: Ints) -> int:
        """Return the number of messages that a peer sends now. A header is `[open messages, messages now, dim]`."""
        if theirs[0] != mine[0] or theirs[2] != mine[2]:
            raise RunError(
                f"ranks disagree on the events between them: rank {self._layout.rank} has {mine[0]} messages of"
                f" {mine[2]} numbers open with rank {peer}, which has {theirs[0]} of {theirs[2]}; is the scenario the"
                " same on every host?"
            )
        return int(theirs[1])

    def _pack(self, events: Ints, messages: NDArray, depths: Ints) -> NDArray[np.uint8]:
        parts = self._order[events], depths, np.ascontiguousarray(messages)
        return np.concatenate([as_bytes(part) for part in parts])

    def _unpack(self, peer: int, body: NDArray[np.uint8], count: int) -> None:
        """Put a peer's messages into free slots. `body` has `count` numbers of exchanges, depths and messages."""
        if len(self._unused) < count:
            self._grow(count)
        slots = self._unused[:count]
        self._unused = self._unused[count:]
        self._slot[self._of[peer][body[: 8 * count].view(np.int64)]] = slots
        self._inbox.depth[slots] = body[8 * count : 16 * count].view(np.int64)
        self._inbox.message[slots] = body[16 * count :].view(self._dtype).reshape(count, self._dim)

    def _grow(self, count: int) -> None:
        """Add at least `count` free slots to the inbox, and at least double it."""
        n_slots = len(self._inbox.depth)
        n_new = max(count, n_slots)
        message = np.concatenate([self._inbox.message, np.zeros((n_new, self._dim), self._dtype)])
        self._inbox = Inbox(message, np.concatenate([self._inbox.depth, np.zeros(n_new, np.int64)]))
        self._unused = np.concatenate([self._unused, np.arange(n_slots, n_slots + n_new)])


def everywhere(bad: float, node: int, earlier: Callable[[float], int], layout: Layout) -> tuple[float, int, int]:
    """Return time, node and number of the first bad event of any rank. If there is none, the time is infinite.

    Args:
        bad: time of this rank's first bad event.
        node: its node.
        earlier: function that returns the number of this rank's events before a time.
    """
    of_ranks = layout.transport.gather(np.array([bad, float(node)]))
    time, first = min((float(bad_time), int(bad_node)) for bad_time, bad_node in of_ranks)
    if not np.isfinite(time):
        return time, first, 0
    return time, first, int(np.sum(layout.transport.gather(np.array([earlier(time)], np.int64))))
