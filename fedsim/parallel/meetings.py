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
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport

CALL, ASK, OFFER, RESULT = "call", "ask", "offer", "result"
# A checkpoint must wait until the slowest rank has caught up. So the ranks meet if it is this many seconds behind, and
# also more pieces than there are ranks. Neighbours that exchange messages in every piece cannot drift that far.
MOST_LAG_SECONDS = 5.0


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

        # Only rank 0 uses these.
        self._offers: list[tuple[int, float]] = []
        self._is_meeting_called = False
        self._last_meeting = -1
        self._leads: deque[tuple[float, int]] = deque()  # the time, and the largest `n_quiet` of any rank then

    def finish_piece(self, needs_meeting: bool) -> Agreement | None:
        """End the current piece, and return the agreement of all ranks that takes effect after it, if any.

        If this rank `needs_meeting`, one takes place after this piece or a later one.
        """
        with self._changed:
            if needs_meeting and not self._has_meeting_ahead():
                self._call(for_meeting=True)
            while self._awaits_result or (needs_meeting and not self._has_meeting_ahead()):
                self._transport.waiting = True
                self._changed.wait()
                self._transport.waiting = False
            agreement = self._agreement_by_piece.pop(self.piece, None)
            self.piece += 1
            if not needs_meeting:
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

    def see_ranks(self, n_quiet_of_others: Iterable[int]) -> None:
        """On rank 0, take the latest reports of the other ranks, and call a meeting if one has fallen far behind."""
        by_rank = [self.n_quiet, *n_quiet_of_others]
        slowest = self.n_quiet_on_all = min(by_rank)
        now = time.monotonic()
        self._leads.append((now, max(by_rank)))
        earlier_lead = 0
        while self._leads[0][0] < now - MOST_LAG_SECONDS:
            _, earlier_lead = self._leads.popleft()
        if self._last_meeting < slowest < earlier_lead - self._transport.size:
            with self._changed:
                self._call(for_meeting=True)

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
        else:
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
        if meets:
            self._last_meeting = piece
        self._tell_all(RESULT, piece, meets, pace)

    def _tell_rank_0(self, *message: Any) -> None:
        if self._transport.rank == 0:
            self._act(*message)
        else:
            self._send_bytes(json.dumps(message).encode())

    def _tell_all(self, *message: Any) -> None:
        self._send_bytes(json.dumps(message).encode())
        self._act(*message)
