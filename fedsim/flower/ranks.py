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


class _Share(NamedTuple):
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
        """Announce and send their calls to the other ranks."""
        pickled_calls = {rank: pickled(calls_by_rank[rank]) for rank in range(1, self._transport.size)}
        # The other ranks remember the openers, so these are only sent if they have changed.
        have_changed = [*map(id, openers)] != [*map(id, self._openers)]
        self._openers = list(openers)
        lengths = [0, *map(len, pickled_calls.values())]
        self.tell(_Share(lengths, openers=self._openers if have_changed else None))
        self._transport.exchange(pickled_calls, {})

    def _receive_answers(self) -> list[list[tuple[Reply, str]] | FedsimError]:
        """Return the replies or the error of each other rank. The ranks first send the lengths of their answers."""
        lengths = self._transport.gather_objects(0)
        buffers = {rank: np.empty(lengths[rank], np.uint8) for rank in range(1, self._transport.size)}
        self._transport.exchange({}, buffers)
        return [pickle.loads(buffer.data) for buffer in buffers.values()]

    def tell(self, content: object) -> None:
        """Send an object from rank 0 to all other ranks."""
        self._transport.broadcast_object(content)

    def follow(self) -> Any:
        """Call clients until rank 0 sends something else than messages, and return it."""
        while True:
            content = self._transport.broadcast_object(None)
            if not isinstance(content, _Share):
                return content
            if content.openers is not None:
                self._openers = content.openers
            part = np.empty(content.lengths[self._transport.rank], np.uint8)
            self._transport.exchange({}, {0: part})
            replies = pickled(self._replies_or_error(pickle.loads(part.data), self._openers))
            self._transport.gather_objects(len(replies))
            self._transport.exchange({0: replies}, {})

    def _replies_or_error(
        self, calls: Sequence[Call], openers: Sequence[Call]
    ) -> list[tuple[Reply, str]] | FedsimError:
        """Return the replies of this rank, or its error, which rank 0 raises after all ranks have answered."""
        try:
            return self._local.replies(calls, openers)
        except FedsimError as error:
            return error

    def close(self) -> None:
        self._local.close()
