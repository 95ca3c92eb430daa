"""The messages that a channel keeps for the nodes of one rank: those on their way, and those that may be used again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

Ints = NDArray[np.int64]

# `arc` is n times the receiver's position plus the sender's, `due` is the round of the arrival, `weight` is the entry
# of the matrix when the message was sent, and `slot` is its row in `Inbox.values`.
MESSAGE = np.dtype([("arc", np.int64), ("due", np.int64), ("weight", np.float64), ("slot", np.int64)])
SAVED_FIELD = "channel messages"  # Checkpoints store it like a field that has rows for some clients only.
_HEADER_BYTES = MESSAGE.itemsize


class Inbox:
    """Messages whose values have one width and type.

    Messages of one sender share a slot if they are equal. A slot is only reused once neither the current nor the last
    accepted round refers to it, so undoing a round needs no copy of any value.

    Attributes:
        messages: of the type `MESSAGE`. Those of one arc are in the order in which they were sent. Replace this array,
            and do not change it.
        values: `[slots, width]`.
    """

    def __init__(self, width: int, dtype: Any) -> None:
        self.messages = self._accepted = np.empty(0, MESSAGE)
        self.values = np.empty((0, width), dtype)

    def accept(self) -> None:
        self._accepted = self.messages

    def undo(self) -> None:
        self.messages = self._accepted

    def store(self, values: NDArray) -> Ints:
        """Copy rows into free slots, and return these. Messages that have been removed may lose their values."""
        is_free = np.ones(len(self.values), bool)
        is_free[self.messages["slot"]] = is_free[self._accepted["slot"]] = False
        slots = np.flatnonzero(is_free)[: len(values)]
        if lacking := len(values) - len(slots):
            old = self.values
            # The spare slots keep a long delay from copying all values in every round.
            self.values = np.empty((len(old) + lacking + len(old) // 8, old.shape[1]), old.dtype)
            self.values[: len(old)] = old
            slots = np.concatenate([slots, len(old) + np.arange(lacking)])
        self.values[slots] = values
        return slots

    def add(self, arcs: Ints, due: Ints | int, weights: NDArray | float, slots: Ints) -> None:
        messages = np.empty(len(self.messages) + len(arcs), MESSAGE)
        messages[: len(self.messages)] = self.messages
        new = messages[len(self.messages) :]
        new["arc"], new["due"], new["weight"], new["slot"] = arcs, due, weights, slots
        self.messages = messages

    def addresses(self, slots: Ints) -> Ints:
        """Return the memory addresses of slots, which are valid until the next `store`."""
        return self.values.ctypes.data + slots * self.values.strides[0]

    def take(self, is_taken: NDArray[np.bool_]) -> NDArray:
        """Remove some messages, and return them in the order of their arcs."""
        taken = self.messages.compress(is_taken)
        self.messages = self.messages.compress(~is_taken)
        return taken.take(np.argsort(taken["arc"], kind="stable"))

    def newest(self, arcs: Ints, k: int, keeps: bool) -> Ints:
        """Return the slot of the newest message that has arrived by round k, or -1, for each of the sorted `arcs`.

        Older messages are removed, even if they are still on their way. So is the newest, unless the receiver `keeps`
        it. The messages of other arcs wait.
        """
        messages = self.messages
        numbers = np.arange(len(messages))
        places = arcs.searchsorted(messages["arc"])
        is_listed = np.append(arcs, -1)[places] == messages["arc"]
        has_arrived = is_listed & (messages["due"] <= k)
        newest = np.full(len(arcs) + 1, -1)
        np.maximum.at(newest, places[has_arrived], numbers[has_arrived])
        is_wanted = numbers >= newest[places] if keeps else numbers > newest[places]
        self.messages = messages.compress(is_wanted | ~is_listed)
        return np.append(messages["slot"], -1)[newest[:-1]]


def saved_messages(inboxes: Sequence[Inbox], n: int) -> dict[str, NDArray]:
    """Return a row of bytes for each message, sorted by receiver, so that any number of ranks can load them.

    A row has the `MESSAGE`, with the number of its inbox in place of the slot, and then the values.
    """
    messages = np.concatenate([np.empty(0, MESSAGE), *(inbox.messages for inbox in inboxes)])
    order = np.argsort(messages["arc"], kind="stable")
    messages = messages[order]
    numbers = np.repeat(np.arange(len(inboxes)), [len(inbox.messages) for inbox in inboxes])[order]
    width = max((inbox.values.shape[1] * inbox.values.itemsize for inbox in inboxes), default=0)
    rows = np.zeros((len(messages), _HEADER_BYTES + width), np.uint8)
    for number, inbox in enumerate(inboxes):
        values = inbox.values[messages["slot"][numbers == number]].view(np.uint8)
        rows[numbers == number, _HEADER_BYTES : _HEADER_BYTES + values.shape[1]] = values
    messages["slot"] = numbers
    rows[:, :_HEADER_BYTES] = messages.view(np.uint8).reshape(-1, _HEADER_BYTES)
    return {f"clients.{SAVED_FIELD}": messages["arc"] // n, f"state.{SAVED_FIELD}": rows}


def load_messages(inboxes: Sequence[Inbox], saved: Mapping[str, NDArray]) -> None:
    """Fill empty inboxes with the result of `saved_messages`."""
    rows = saved[f"state.{SAVED_FIELD}"]
    messages = np.ascontiguousarray(rows[:, :_HEADER_BYTES]).view(MESSAGE)[:, 0]
    for number, inbox in enumerate(inboxes):
        is_own = messages["slot"] == number
        end = _HEADER_BYTES + inbox.values.shape[1] * inbox.values.itemsize
        inbox.values = np.ascontiguousarray(rows[is_own, _HEADER_BYTES:end]).view(inbox.values.dtype)
        inbox.messages = messages[is_own]
        inbox.messages["slot"] = np.arange(len(inbox.values))
        inbox.accept()
