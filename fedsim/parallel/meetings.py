"""Lets the ranks of a job agree on where they will meet, without waiting for each other's computations.

All ranks simulate the same sequence of pieces, such as rounds, but each at its own speed. Usually, no message is sent
between two pieces. If a rank needs the others, as after a signal, the threads of `heartbeat.py` hold a poll:

    any rank  --CALL-->    rank 0
    rank 0    --ASK-->     all       each offers the piece that it is simulating, or will simulate next
    all       --OFFER-->   rank 0
    rank 0    --RESULT-->  all       the last of these pieces

A rank that has made an offer finishes its piece, but starts no other before it has the result. So no rank is beyond
the piece of the result, and all can reach it. A poll cannot deadlock, because it only needs the threads, which answer
even while their ranks compute or wait for a message.

The same connections carry the reports of `leads.py`: each rank's REACH, and the LIMIT that rank 0 derives from them.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from fedsim.parallel.leads import Reach, Speed

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport

CALL, ASK, OFFER, RESULT = "call", "ask", "offer", "result"
REACH, LIMIT = "reach", "limit"
_PAUSE_SECONDS = 0.02  # after which a waiting rank looks for signals


class Agreement(NamedTuple):
    """The result of a poll, which all ranks get after the same piece.

    Attributes:
        meets: whether a rank has called a meeting.
        pace: the largest `Meetings.pace` of all ranks.
    """

    meets: bool
    pace: float


class Meetings:
    """The part of one rank in the polls of its job. The main thread calls `finish_piece`, and the watch the rest.

    Args:
        send: sends a message to all other ranks on rank 0, and otherwise to rank 0. Messages arrive in their order.

    Attributes:
        piece: the number of the current piece. It counts the pieces of all runs of the job.
        pace: the seconds that this rank needs for a unit of simulated time. Its offers contain it.
        n_quiet: the number of first pieces after which this rank needs no meeting, or has had it.
        n_quiet_on_all: a lower bound of `n_quiet` of all ranks, from their last heartbeats.
    """

    def __init__(self, transport: Transport, send: Callable[[bytes], None]) -> None:
        self.piece = self.n_quiet = self.n_quiet_on_all = 0
        self.pace = 0.0
        self._transport = transport
        self._send_bytes = send
        self._changed = threading.Condition()
        self._awaits_result = False
        self._agreement_by_piece: dict[int, Agreement] = {}

        self._n_runs = 0  # Reports contain this number, since those of an earlier run may still arrive.
        self._speed: Speed | None = None
        self._n_finished = 0
        self._piece_started_at: float | None = None
        self._reported = self._limit = Reach(math.inf, 0)

        # Only rank 0 uses these.
        self._offers: list[tuple[int, float]] = []
        self._is_meeting_called = False
        self._reach_by_rank: list[Reach] = []

    def begin_run(self, least_seconds: float) -> None:
        """Forget the speed of earlier runs; see `Speed`. All ranks must have called this before any starts a piece."""
        with self._changed:
            self._n_runs += 1
            self._speed = Speed(least_seconds)
            self._n_finished = self.piece
            self._reported = self._limit = Reach(self.piece, self.piece)
            self._reach_by_rank = [self._limit] * self._transport.size

    def begin_piece(self) -> None:
        """Note the time at which the current piece starts."""
        self._piece_started_at = time.monotonic()

    def finish_piece(self, needs_meeting: Callable[[], bool], seconds: float = 0.0) -> Agreement | None:
        """End a piece that has taken `seconds`. Return the agreement of all ranks that takes effect after it, if any.

        If this rank `needs_meeting`, one takes place after this piece or a later one. A rank that is too far ahead
        waits here.
        """
        with self._changed:
            self._piece_started_at = None
            self._n_finished = self.piece + 1
            if self._speed:
                self._speed.add(seconds)
                # Only a slowdown could matter before half of the reach is used up, and the heartbeats report that.
                if 2 * self._n_finished >= self._reported.first + self._reported.last:
                    self._report_reach()
            is_calling = False
            while True:
                if not is_calling and (is_calling := needs_meeting()) and not self._has_meeting_ahead():
                    self._call(for_meeting=True)
                is_in_poll = self._awaits_result or (is_calling and not self._has_meeting_ahead())
                # The lead cannot grow beyond a meeting.
                if not is_in_poll and (self.piece < self._limit.last or self._has_meeting_ahead()):
                    break
                self._transport.waiting = True
                self._changed.wait(_PAUSE_SECONDS)
                self._transport.keep_sending()
                self._transport.waiting = False
            agreement = self._agreement_by_piece.pop(self.piece, None)
            self.piece += 1
            if not is_calling:
                self.n_quiet = self.piece
            return agreement

    def compare_paces(self) -> None:
        """Start a poll that calls no meeting."""
        with self._changed:
            self._call(for_meeting=False)

    def receive(self, message: str) -> None:
        """Act on a message of another rank's `Meetings`."""
        with self._changed:
            self._act(*json.loads(message))

    def on_heartbeat(self, n_quiet_of_peers: Iterable[int]) -> None:
        """Renew the reports. Rank 0 also takes the latest `n_quiet` of the other ranks."""
        with self._changed:
            self._report_reach()
            if self._transport.rank == 0:
                self.n_quiet_on_all = min([self.n_quiet, *n_quiet_of_peers])
                if (shortest := min(self._reach_by_rank, default=self._limit)) != self._limit:
                    self._tell_all(LIMIT, self._n_runs, *shortest)

    def _report_reach(self) -> None:
        if self._speed is None:
            return
        started_at = self._piece_started_at
        reach = self._speed.reach(self._n_finished, 0.0 if started_at is None else time.monotonic() - started_at)
        if reach != self._reported:
            self._reported = reach
            self._tell_rank_0(REACH, self._n_runs, self._transport.rank, *reach)

    def _has_meeting_ahead(self) -> bool:
        return any(agreement.meets for agreement in self._agreement_by_piece.values())

    def _call(self, for_meeting: bool) -> None:
        self._tell_rank_0(CALL, for_meeting)

    def _act(self, kind: str, *content: Any) -> None:
        if kind == CALL:
            # A caller waits for the result. If a poll is open, the caller's offer in it is therefore still true.
            self._is_meeting_called |= content[0]
            if not self._awaits_result:
                self._tell_all(ASK)
        elif kind == ASK:
            self._awaits_result = True
            self._tell_rank_0(OFFER, self.piece, self.pace)
        elif kind == OFFER:
            self._offers.append(content)
            if len(self._offers) == self._transport.size:
                self._close_poll()
        elif kind == REACH and content[0] == self._n_runs:
            _, rank, *reach = content
            self._reach_by_rank[rank] = Reach(*reach)
            if (shortest := min(self._reach_by_rank)).is_urgent_after(self._limit):
                self._tell_all(LIMIT, self._n_runs, *shortest)
        elif kind == LIMIT and content[0] == self._n_runs:
            self._limit = Reach(*content[1:])
            self._changed.notify_all()
        elif kind == RESULT:
            piece, meets, pace = content
            earlier = self._agreement_by_piece.get(piece, Agreement(False, 0.0))
            self._agreement_by_piece[piece] = Agreement(meets or earlier.meets, pace)
            self._awaits_result = False
            self._changed.notify_all()

    def _close_poll(self) -> None:
        piece, pace = map(max, zip(*self._offers, strict=True))
        meets = self._is_meeting_called
        self._offers = []
        self._is_meeting_called = False
        self._tell_all(RESULT, piece, meets, pace)

    def _tell_rank_0(self, *message: Any) -> None:
        if self._transport.rank == 0:
            self._act(*message)
        else:
            self._send_bytes(json.dumps(message).encode())

    def _tell_all(self, *message: Any) -> None:
        self._send_bytes(json.dumps(message).encode())
        self._act(*message)
