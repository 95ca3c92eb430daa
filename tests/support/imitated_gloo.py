"""Ranks as threads, over an imitation of Gloo's protocol whose clocks count one-way delays. Computing takes no time."""

import queue
from types import SimpleNamespace

from fedsim.parallel.gloo import GlooMessages, capacity_for
from fedsim.parallel.torchrun import TorchTransport
from support.threads import in_ranks


class Group:
    """A receiver announces each receive, and the sender waits for this notice. Both take one delay.

    A `strict` group needs receives of the exact length.
    """

    def __init__(self, rank, transfers, strict=False):
        self.rank = lambda: rank
        self.clock = self.posted_bytes = 0
        self._transfers = transfers
        self._strict = strict
        self._numbers = {}

    def _next_transfer(self, *key):
        self._numbers[key] = number = self._numbers.get(key, 0) + 1
        return self._transfers.setdefault((*key, number), (queue.SimpleQueue(), queue.SimpleQueue()))

    def send(self, tensors, peer, tag):
        notice, data = self._next_transfer(self.rank(), peer, tag)
        data.put((self.clock, tensors[0].clone()))

        def wait():
            self.clock = max(self.clock, notice.get(timeout=120))

        return SimpleNamespace(wait=wait)

    def recv(self, tensors, peer, tag):
        (buffer,) = tensors
        notice, data = self._next_transfer(peer, self.rank(), tag)
        announced_at = self.clock + 1
        notice.put(announced_at)
        self.posted_bytes += len(buffer)

        def wait():
            sent_at, message = data.get(timeout=120)
            assert len(message) == len(buffer) or (len(message) < len(buffer) and not self._strict)
            buffer[: len(message)] = message
            self.posted_bytes -= len(buffer)
            self.clock = max(self.clock, max(sent_at, announced_at) + 1)

        return SimpleNamespace(wait=wait)


class Imitated(TorchTransport):
    def __init__(self, group, size, capacity):
        self.group, self.rank, self.size = group, group.rank(), size
        self._messages = GlooMessages(group, capacity_for(size, False) if capacity is None else capacity)


def over_gloo(size, play, capacity=None):
    """Return the result of `play(transport)` on each rank. With the capacity 0, the group is strict."""
    transfers = {}
    return in_ranks(size, lambda thread: play(Imitated(Group(thread.rank, transfers, capacity == 0), size, capacity)))
