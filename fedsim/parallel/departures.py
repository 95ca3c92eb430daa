"""Keeps the ranks of a job in step if a script catches the exception of a command, such as `fedsim.run`.

If only some ranks have raised it, the others still wait for their messages, and would take those of the next command.
So each rank tells rank 0 when it leaves a command. A rank that has left with an exception starts no other command until
all have left. If a rank still waits within that command, rank 0 ends the job. `heartbeat.py` carries the messages.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection

SECONDS_TO_FOLLOW = 8.0  # for which a rank may still wait, as for a message that is on its way


class Departures:
    """The part of one rank. `send` reaches all other ranks from rank 0, and otherwise rank 0."""

    def __init__(self, rank: int, size: int, send: Callable[[bytes], None]) -> None:
        self._rank = rank
        self._send = send
        self._changed = threading.Condition()
        self._n_left = self._n_left_by_all = self._last_failed = 0
        # Only rank 0 uses the rest.
        self._n_left_by_rank = [0] * size
        self._failure = 0, ""  # the last command that a rank has left with an exception, and its message
        self._no_wait_at = time.monotonic()

    def leave(self, failure: str) -> None:
        """Report the end of a command in which this rank has communicated, with the message of any exception."""
        self._n_left += 1
        if failure:
            self._last_failed = self._n_left
        text = f"{self._n_left} {failure}"
        if self._rank == 0:
            self.receive(0, text)
        else:
            self._send(text.encode(errors="replace"))

    def receive(self, sender: int, text: str) -> None:
        """Take the report of a rank, or from rank 0 the number of commands that all have left."""
        number, _, failure = text.partition(" ")
        with self._changed:
            if self._rank == 0:
                self._n_left_by_rank[sender] = int(number)
                if failure and int(number) > self._failure[0]:
                    self._failure = int(number), failure
                if min(self._n_left_by_rank) > self._n_left_by_all:
                    self._n_left_by_all = min(self._n_left_by_rank)
                    self._send(str(self._n_left_by_all).encode())
            else:
                self._n_left_by_all = int(number)
            self._changed.notify_all()

    def wait_for_others(self) -> None:
        """Return once all ranks have left the last command in which this one has failed."""
        with self._changed:
            self._changed.wait_for(lambda: self._n_left_by_all >= self._last_failed)

    def unshared_failure(self, waiting_ranks: Collection[int]) -> str:
        """On rank 0, return the message of an exception if other ranks have waited in its command ever since."""
        number, failure = self._failure
        now = time.monotonic()
        if not any(self._n_left_by_rank[rank] < number for rank in waiting_ranks):
            self._no_wait_at = now
        return failure if now - self._no_wait_at > SECONDS_TO_FOLLOW else ""
