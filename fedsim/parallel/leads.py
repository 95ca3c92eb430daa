"""Limits the lead of fast ranks, because a checkpoint must wait until the slowest one has caught up.

Each rank reports its *reach*: the last piece that it expects to start within `CATCH_UP_SECONDS`. Rank 0 passes on the
shortest reach, and no rank starts a piece beyond it. Reports are renewed long before they are used up, so ranks of
similar speed do not wait for them.
"""

from __future__ import annotations

import math
from typing import NamedTuple

# A rank may wait this long for a message before it notices a signal, and then the others may need as long again.
CATCH_UP_SECONDS = 10.0
RECENT_SECONDS = 1.0  # after which the weight of a piece in the recent speed has fallen by the factor e


class Reach(NamedTuple):
    """The `last` piece that any rank may start, according to a rank that has finished the pieces before `first`."""

    last: float
    first: int

    def is_urgent_after(self, reported: Reach) -> bool:
        """Return whether half of the `reported` reach is used up, so that this one cannot wait for a heartbeat."""
        return self.last > reported.last and self.last - self.first >= 2 * (reported.last - self.first)


class Speed:
    """Predicts the seconds of a rank's pieces by their recent or their overall mean, whichever is longer.

    Args:
        least_seconds: the duration to which pieces may still grow.
    """

    def __init__(self, least_seconds: float) -> None:
        self._least_seconds = max(least_seconds, 1e-6)
        self._count = self._seconds = self._recent_count = self._recent_seconds = 0.0

    def add(self, seconds: float) -> None:
        """Take the duration of a finished piece."""
        decay = math.exp(-seconds / RECENT_SECONDS)
        self._count += 1
        self._seconds += seconds
        self._recent_count = decay * self._recent_count + 1
        self._recent_seconds = decay * self._recent_seconds + seconds

    def reach(self, piece: int, elapsed: float) -> Reach:
        """Return the reach of a rank that has spent `elapsed` seconds on this piece."""
        if not self._count:
            return Reach(piece, piece)
        expected = max(self._seconds / self._count, self._recent_seconds / self._recent_count, self._least_seconds)
        # A piece that is overdue may be the first of many slow ones.
        return Reach(piece + (CATCH_UP_SECONDS + elapsed) // max(expected, elapsed), piece)
