"""Messages over Gloo that take a single one-way delay.

Gloo only sends a message after the receiver has announced its receive, which costs a second delay. So some receives
stay posted for each peer, from its first message until the process ends. They take the *head* of a message: its length,
followed by its bytes if these fit. A longer message follows separately, into a receive of its own length.

This relies on behaviour that torch does not promise: a message may be shorter than its receive, receives are filled in
their order, and unused ones do not hold up the exit. With the capacity 0, no receive is early or too long.
"""

from __future__ import annotations

import mmap
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from fedsim.errors import RunError
from fedsim.parallel.transport import CHANNELS, Bytes, as_bytes

LENGTH_BYTES = 8
N_POSTED = 3  # receives for each peer and channel
# Heads are copied at both ends. Beyond these lengths, the copies take longer than a usual delay.
MOST_BETWEEN_HOSTS, MOST_WITHIN_HOST = 1 << 22, 1 << 16
# All peers share this capacity, so that the memory of a rank does not grow with the job.
CAPACITY_OF_ALL_PEERS = 1 << 24


def capacity_for(size: int, is_single_host: bool) -> int:
    """Return the bytes of the longest message that fits into a head, in a job of `size` ranks."""
    share = CAPACITY_OF_ALL_PEERS // size
    if share < mmap.PAGESIZE:
        return 0
    return min(share, MOST_WITHIN_HOST if is_single_host else MOST_BETWEEN_HOSTS)


def sendable(buffer: Bytes) -> torch.Tensor:
    """Return the buffer as a tensor. torch warns of read-only buffers, although a sent buffer is never modified."""
    return torch.from_numpy(buffer if buffer.flags.writeable else buffer.copy())


class GlooMessages:
    """The messages of one rank in a process `group`. All ranks must have the same `capacity`."""

    def __init__(self, group: Any, capacity: int) -> None:
        self._group = group
        self._capacity = capacity
        self._posted: defaultdict[tuple[int, int], deque[tuple[Any, Bytes]]] = defaultdict(deque)
        self._spare_heads: list[Bytes] = []

    def start(
        self, sends: Mapping[int, Bytes], receives: Mapping[int, Bytes | None], channel: int
    ) -> Callable[[], dict[int, Bytes]]:
        """Start the transfers, and return a function that waits for the messages. None stands for an unknown length.

        Raises:
            RuntimeError: a connection is lost.
            RunError: in the function, if a message does not have the expected length.
        """
        heads = {peer: self._next_receive(peer, channel) for peer in receives}
        works = [
            self._receive_long(buffer, peer, channel)
            for peer, buffer in receives.items()
            if buffer is not None and len(buffer) > self._capacity
        ]
        works += self._send(sends, channel)

        def wait() -> dict[int, Bytes]:
            messages = {}
            for peer, (work, head) in heads.items():
                work.wait()
                length = int(head[:LENGTH_BYTES].view(np.int64)[0])
                buffer = receives[peer]
                message = messages[peer] = np.empty(length, np.uint8) if buffer is None else buffer
                if len(message) != length:
                    raise RunError(
                        f"ranks disagree on the next request: rank {self._group.rank()} expects {len(message)} bytes,"
                        f" but rank {peer} has sent {length}. Make the same requests on all nodes"
                    )
                if length <= self._capacity:
                    message[:] = head[LENGTH_BYTES : LENGTH_BYTES + length]
                elif buffer is None:
                    works.append(self._receive_long(message, peer, channel))
                self._spare_heads.append(head)
            for work in works:
                work.wait()
            return messages

        return wait

    def _send(self, sends: Mapping[int, Bytes], channel: int) -> list[Any]:
        works = []
        previous = head = body = None
        for peer, message in sends.items():
            # A message for many peers is copied only once.
            if message is not previous:
                previous = message
                length = as_bytes(np.array([len(message)], np.int64))
                fits = len(message) <= self._capacity
                head = torch.from_numpy(np.concatenate([length, message]) if fits else length)
                body = None if fits else sendable(message)
            works.append(self._group.send([head], peer, channel))
            if body is not None:
                works.append(self._group.send([body], peer, _tag_of_long(message, channel)))
        return works

    def _next_receive(self, peer: int, channel: int) -> tuple[Any, Bytes]:
        """Return the receive of the peer's next head with its buffer, and post those of the following ones."""
        posted = self._posted[peer, channel]
        try:
            while len(posted) < (N_POSTED if self._capacity else 1):
                head = self._spare_heads.pop() if self._spare_heads else self._new_head()
                posted.append((self._group.recv([torch.from_numpy(head)], peer, channel), head))
        except RuntimeError:
            # The peer may have exited after its last message. If that is missing, its receive reports the error.
            if not posted:
                raise
        return posted.popleft()

    def _new_head(self) -> Bytes:
        if not self._capacity:
            return np.empty(LENGTH_BYTES, np.uint8)
        # Only the used pages of a mapping take memory, whereas NumPy would request huge pages.
        return np.frombuffer(mmap.mmap(-1, LENGTH_BYTES + self._capacity), np.uint8)

    def _receive_long(self, buffer: Bytes, peer: int, channel: int) -> Any:
        return self._group.recv([torch.from_numpy(buffer)], peer, _tag_of_long(buffer, channel))


def _tag_of_long(message: Bytes, channel: int) -> int:
    """Return a tag that contains the length, because Gloo aborts the process if a message exceeds its receive."""
    return channel + len(CHANNELS) * (1 + len(message) % (1 << 29))
