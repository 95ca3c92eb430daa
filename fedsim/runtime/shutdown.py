"""Pauses a run at a point that all ranks share: on SIGTERM (a scheduler's preemption), on Ctrl-C, for a checkpoint."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from contextlib import AbstractContextManager
from time import perf_counter
from typing import TYPE_CHECKING

import numpy as np

from fedsim.parallel.collectives import broadcast_scalar, largest_scalar
from fedsim.parallel.machine import COMPILATION
from fedsim.parallel.signals import ending_signals, handled_by
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from pathlib import Path

    from fedsim.engine.runner import Runner
    from fedsim.runtime.prepared import Prepared

PIECE_SECONDS = 0.4  # seconds of simulation between two checks for signals and checkpoints
FIRST_PIECE_SHARE = 1 / 64  # share of the simulated time to the first stop after which the first check is made
# Seconds between two checks in live runs, which must pause for each. Schedulers usually wait 30 s before killing a job.
LIVE_PIECE_SECONDS = 10.0
# The length of a piece changes at most by these factors, since one measurement of the speed may be an outlier.
_MOST_SHRINKAGE, _MOST_GROWTH = 4, 16
# The reasons to pause, in the order of their precedence.
SIGNAL, TIME_UP, CHECKPOINT = "signal", "time up", "checkpoint"


class Pacer:
    """Advances a runner in short pieces. Between them, the ranks agree on signals, checkpoints and `stop.seconds`.

    A piece takes about `PIECE_SECONDS`, and may span many observations. Its length does not affect the results. A
    signal on any rank counts, and the clock of rank 0 decides everything else.

    Attributes:
        seconds: the real time of the run so far, without observations and compilation. It is equal on all ranks.
    """

    def __init__(
        self, p: Prepared, runner: Runner, folder: Path, seconds: float, is_checkpoint_due: Callable[[], bool]
    ) -> None:
        self.seconds = seconds
        self._runner = runner
        self._layout = p.layout
        self._folder = folder
        self._in_rounds = p.kind.in_rounds
        self._seconds_limit = float((p.scenario.stop or {}).get("seconds", math.inf))
        self._is_checkpoint_due = is_checkpoint_due
        self._signal = 0  # the number of a signal that has arrived
        # The planned rounds or units of time of the current piece, and those that it has simulated so far.
        self._length = 1.0 if self._in_rounds else 0.0
        self._done = 0.0
        self._piece_started_at = perf_counter()
        if runner.seconds_per_unit is not None and not runner.now:
            runner.write_trace(folder)  # A live run needs a trace even if it stops at its first observation.

    def handling_signals(self) -> AbstractContextManager[None]:
        """Return a context in which SIGTERM and Ctrl-C pause the run. A second Ctrl-C ends it at once."""

        def remember(number: int, frame: object) -> None:
            if self._signal and number == signal.SIGINT:
                raise KeyboardInterrupt
            self._signal = number

        return handled_by(remember, *ending_signals(), signal.SIGINT)

    def pass_on_signal(self) -> None:
        """Repeat a signal that came too late to pause the run. It must still end the study or the script."""
        if self._signal:
            signal.raise_signal(self._signal)

    def advance(self, until: float) -> str | None:
        """Simulate up to the round or time `until`, as far as the budgets of the run allow.

        Returns:
            `SIGNAL` or `CHECKPOINT` if the run has paused, and the caller must save a checkpoint. Otherwise None.
        """
        runner = self._runner
        is_alone = self._layout.size == 1
        is_live = runner.seconds_per_unit is not None
        compiled_before = COMPILATION.seconds
        shared_before = runner.shared_seconds
        started = clock = perf_counter()
        now = runner.now
        if not self._length:  # The first piece is short, since the speed is not known yet.
            self._length = (until - now) * FIRST_PIECE_SHARE

        pause = None
        while now < until and not pause:
            if runner.seconds_per_unit is not None:  # A live run knows its speed, and never continues a piece.
                self._length = LIVE_PIECE_SECONDS / runner.seconds_per_unit
                self._done = 0.0
            before = now
            runner.advance(min(until, now + (self._length - self._done)))
            now = runner.now
            clock = perf_counter()
            self._done += now - before
            # Observations may take much longer than the rounds between them, so a piece may be overdue at `until`.
            # Several ranks could judge that differently, so they always check there.
            is_urgent = self._signal or clock - self._piece_started_at > PIECE_SECONDS or is_live or not is_alone
            if self._done >= self._length * (1 - 1e-9) or (now >= until and is_urgent):
                pause = self._end_piece(self.seconds + clock - started - (COMPILATION.seconds - compiled_before))
            if now <= before:  # A budget is used up.
                break

        compiling = COMPILATION.seconds - compiled_before
        if not is_alone:
            # All processes wait for the slowest one, so the longest compilation is subtracted.
            compiling = largest_scalar(compiling, self._layout)
            clock = perf_counter()
        self.seconds += max(clock - started - compiling + runner.shared_seconds - shared_before, 0.0)
        if not is_alone:
            self.seconds = broadcast_scalar(self.seconds, self._layout)
        if is_live:
            runner.write_trace(self._folder)
        if pause != TIME_UP:
            return pause
        # Rank 0 may have waited for another rank's compilation, which does not count.
        return self.advance(until) if self.seconds < self._seconds_limit and now < until else None

    def _end_piece(self, seconds_of_run: float) -> str | None:
        """Agree with the other ranks on the length of the next piece, and on a reason to pause, which is returned."""
        clock = perf_counter()
        length = self._done * PIECE_SECONDS / max(clock - self._piece_started_at, 1e-6)
        length = min(max(length, self._length / _MOST_SHRINKAGE), self._length * _MOST_GROWTH)
        if self._in_rounds:
            length = max(1, math.floor(length))

        is_time_up = seconds_of_run >= self._seconds_limit
        message = np.array([self._signal, length, is_time_up, self._is_checkpoint_due()], np.float64)
        messages = [part.view(np.float64).tolist() for part in self._layout.transport.all_gather(as_bytes(message))]
        _, self._length, is_time_up, is_checkpoint_due = messages[0]
        self._done = 0.0
        self._piece_started_at = clock
        if any(has_signal for has_signal, *_ in messages):
            return SIGNAL
        if is_time_up:
            return TIME_UP
        return CHECKPOINT if is_checkpoint_due else None
