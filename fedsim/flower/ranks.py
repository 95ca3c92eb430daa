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
from fedsim.flower.client_calls import Call, Caller, TracedReply
from fedsim.parallel.transport import Transport, pickled


class _CallsAnnouncement(NamedTuple):
    """Announces messages of rank 0: their length for each rank, and the first calls of the run if they have changed."""

    lengths: list[int]
    new_warm_up_calls: list[Call] | None


def _raise_if_error(outcome: list[TracedReply] | FedsimError) -> list[TracedReply]:
    """Return the replies of a rank, or raise the error that it has sent instead."""
    if isinstance(outcome, FedsimError):
        raise outcome
    return outcome


class Ranks(Caller):
    """The processes of a job. A client always belongs to the same rank.

    Args:
        transport: connects the processes.
        local: calls clients in this process, or in its child processes.
    """

    def __init__(self, transport: Transport, local: Caller) -> None:
        self._transport = transport
        self._local = local
        self._warm_up_calls: list[Call] = []  # as all ranks know them

    def replies(self, calls: Sequence[Call], first_calls_of_run: Sequence[Call]) -> list[TracedReply]:
        """Share the calls out among the ranks, and return their replies in order. Only rank 0 calls this.

        The other ranks must be in `serve_until_broadcast`. They get `first_calls_of_run` as their warm-up calls.
        """
        n_ranks = self._transport.size
        if n_ranks == 1:
            return self._local.replies(calls, first_calls_of_run)
        calls_by_rank = [[call for call in calls if call.client % n_ranks == rank] for rank in range(n_ranks)]
        self._send_calls(calls_by_rank, first_calls_of_run)
        own_outcome = self._replies_or_error(calls_by_rank[0], first_calls_of_run)
        replies_by_rank = [_raise_if_error(outcome) for outcome in [own_outcome, *self._receive_answers()]]
        # Merge the replies into the order of `calls`: each call takes the next reply of its rank.
        unread_replies_by_rank = [iter(replies) for replies in replies_by_rank]
        return [next(unread_replies_by_rank[call.client % n_ranks]) for call in calls]

    def _send_calls(self, calls_by_rank: Sequence[Sequence[Call]], warm_up_calls: Sequence[Call]) -> None:
        """Send each other rank its calls, after announcing their lengths in bytes and any new warm-up calls."""
        pickled_calls = {rank: pickled(calls_by_rank[rank]) for rank in range(1, self._transport.size)}
        bytes_by_rank = [0, *map(len, pickled_calls.values())]  # Rank 0 sends nothing to itself.
        new_warm_up_calls = self._store_if_changed(warm_up_calls)  # None if the other ranks already have them
        self.broadcast(_CallsAnnouncement(lengths=bytes_by_rank, new_warm_up_calls=new_warm_up_calls))
        self._transport.exchange(sends=pickled_calls, receives={})

    def _store_if_changed(self, warm_up_calls: Sequence[Call]) -> list[Call] | None:
        """Store the warm-up calls, and return them for a broadcast. Return None if they were broadcast before.

        Warm-up calls are past calls that every process repeats, so that the app loads its data.
        """
        # Comparing identities avoids comparing the long messages.
        if [id(call) for call in warm_up_calls] == [id(call) for call in self._warm_up_calls]:
            return None
        self._warm_up_calls = list(warm_up_calls)
        return self._warm_up_calls

    def _receive_answers(self) -> list[list[TracedReply] | FedsimError]:
        """Receive what ranks 1, 2, ... send with `_send_answer`, and return each one's replies or its error."""
        # All ranks first report the length of their answer in bytes. Rank 0 sends no answer, so it reports 0.
        n_bytes_by_rank = self._transport.gather_objects(0)
        buffers = {rank: np.empty(n_bytes_by_rank[rank], np.uint8) for rank in range(1, self._transport.size)}
        self._transport.exchange(sends={}, receives=buffers)
        return [pickle.loads(buffer.data) for buffer in buffers.values()]

    def broadcast(self, content: object) -> None:
        """Send an object from rank 0 to all other ranks."""
        self._transport.broadcast_object(content)

    def serve_until_broadcast(self) -> Any:
        """Answer the calls that rank 0 announces. Return the first other object that it broadcasts."""
        while True:
            content = self._transport.broadcast_object(None)
            if not isinstance(content, _CallsAnnouncement):
                return content

            # Rank 0 only sends the warm-up calls if they have changed. Otherwise, the stored ones still apply.
            if content.new_warm_up_calls is not None:
                self._warm_up_calls = content.new_warm_up_calls
            calls = self._receive_calls(n_bytes=content.lengths[self._transport.rank])
            # If the app has yet to load its data in this process, the warm-up calls are made before `calls`.
            self._send_answer(self._replies_or_error(calls, self._warm_up_calls))

    def _receive_calls(self, n_bytes: int) -> list[Call]:
        """Receive this rank's calls from rank 0."""
        pickled_calls = np.empty(n_bytes, np.uint8)
        self._transport.exchange(sends={}, receives={0: pickled_calls})
        return pickle.loads(pickled_calls.data)

    def _send_answer(self, answer: list[TracedReply] | FedsimError) -> None:
        """Send this rank's replies, or its error, to rank 0. All other ranks call this while rank 0 is receiving."""
        pickled_answer = pickled(answer)
        # This gather tells rank 0 the length, so that `_receive_answers` can allocate a buffer. It also returns the
        # lengths of all ranks, which are not needed here.
        self._transport.gather_objects(len(pickled_answer))
        self._transport.exchange(sends={0: pickled_answer}, receives={})

    def _replies_or_error(
        self, calls: Sequence[Call], warm_up_calls: Sequence[Call]
    ) -> list[TracedReply] | FedsimError:
        """Make the calls of this rank, and return their replies. An error is returned instead of being raised.

        Rank 0 raises the error after all ranks have answered. Many apps load their data in their first call, so every
        process begins with the same `warm_up_calls`.
        """
        try:
            return self._local.replies(calls, warm_up_calls)
        except FedsimError as error:
            return error

    def close(self) -> None:
        self._local.close()
