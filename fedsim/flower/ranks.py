"""Calls the clients of a Flower app in all processes that `mpirun` or `torchrun` has started.

Rank 0 runs the server part of the app. It sends the other ranks their share of the messages, and finally the result of
every round, so that all ranks observe the same run.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from fedsim.errors import FedsimError
from fedsim.flower.client_calls import Call, Caller, Reply
from fedsim.parallel.transport import Transport, pickled


class _CallsAnnouncement(NamedTuple):
    """Announces messages of rank 0: their length for each rank, and the first calls of the run if they have changed."""

    lengths: list[int]
    openers: list[Call] | None


class Ranks(Caller):
    """The processes of a job. A client always belongs to the same rank.

    Args:
        transport: connects the processes.
        local: calls clients in this process, or in its child processes.
    """

    def __init__(self, transport: Transport, local: Caller) -> None:
        self._transport = transport
        self._local = local
        self._openers: list[Call] = []  # as all ranks know them

    def replies(self, calls: Sequence[Call], openers: Sequence[Call]) -> list[tuple[Reply, str]]:
        """Return the reply to each call on rank 0. The other ranks must be in `follow`."""
        size = self._transport.size
        if size == 1:
            return self._local.replies(calls, openers)
        calls_by_rank = [[call for call in calls if call.client % size == rank] for rank in range(size)]
        self._send_calls(calls_by_rank, openers)
        own_answer = self._replies_or_error(calls_by_rank[0], openers)
        answers = [own_answer, *self._receive_answers()]
        # Each rank has answered its calls in their order.
        remaining_by_rank = []
        for answer in answers:
            if isinstance(answer, FedsimError):
                raise answer
            remaining_by_rank.append(iter(answer))
        return [next(remaining_by_rank[call.client % size]) for call in calls]

    def _send_calls(self, calls_by_rank: Sequence[Sequence[Call]], openers: Sequence[Call]) -> None:
        """Send each other rank its calls, after an announcement of their lengths in bytes.

        `openers` are the run's first calls of each kind, which every process repeats to load the app's data. The
        other ranks remember them, so the announcement only includes them if they have changed.
        """
        pickled_calls = {rank: pickled(calls_by_rank[rank]) for rank in range(1, self._transport.size)}
        # Comparing identities avoids comparing the long messages.
        have_changed = [id(opener) for opener in openers] != [id(opener) for opener in self._openers]
        self._openers = list(openers)
        bytes_by_rank = [0, *map(len, pickled_calls.values())]  # Rank 0 sends nothing to itself.
        self.tell(_CallsAnnouncement(lengths=bytes_by_rank, openers=self._openers if have_changed else None))
        self._transport.exchange(sends=pickled_calls, receives={})

    def _receive_answers(self) -> list[list[tuple[Reply, str]] | FedsimError]:
        """Return the answer of each other rank: its error, or the reply and the traceback for each of its calls.

        The ranks first send the lengths of their answers. A traceback is empty unless the client has failed.
        """
        own_length = 0  # Rank 0 sends no answer.
        lengths = self._transport.gather_objects(own_length)
        buffers = {rank: np.empty(lengths[rank], np.uint8) for rank in range(1, self._transport.size)}
        self._transport.exchange({}, buffers)
        return [pickle.loads(buffer.data) for buffer in buffers.values()]

    def tell(self, content: object) -> None:
        """Send an object from rank 0 to all other ranks."""
        self._transport.broadcast_object(content)

    def follow(self) -> Any:
        """Answer the calls that rank 0 announces. Return the first other object that it broadcasts."""
        while True:
            content = self._transport.broadcast_object(None)
            if not isinstance(content, _CallsAnnouncement):
                return content

            # The openers are the run's first calls of each kind. Rank 0 only sends them when they change.
            if content.openers is not None:
                self._openers = content.openers
            pickled_calls = np.empty(content.lengths[self._transport.rank], np.uint8)
            self._transport.exchange(sends={}, receives={0: pickled_calls})

            replies = pickled(self._replies_or_error(pickle.loads(pickled_calls.data), self._openers))
            # Only rank 0 uses the gathered lengths, to allocate its buffers.
            self._transport.gather_objects(len(replies))
            self._transport.exchange(sends={0: replies}, receives={})

    def _replies_or_error(
        self, calls: Sequence[Call], openers: Sequence[Call]
    ) -> list[tuple[Reply, str]] | FedsimError:
        """Return (reply, traceback of a failed client) for each call of this rank, or the rank's error.

        Rank 0 raises the error after all ranks have answered. `openers` are the run's first calls of each kind, which
        every process repeats to load the app's data.
        """
        try:
            return self._local.replies(calls, openers)
        except FedsimError as error:
            return error

    def close(self) -> None:
        self._local.close()
