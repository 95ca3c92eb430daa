"""Pauses a run at a point that all ranks share: on SIGTERM (a scheduler's preemption), on Ctrl-C, for a checkpoint."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedsim.parallel.machine import COMPILATION
from fedsim.parallel.signals import ending_signals, handled_by
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from fedsim.engine.runner import Runner
    from fedsim.parallel.layout import Layout

PIECE_SECONDS = 0.4  # seconds of simulation between two checks for signals and checkpoints
FIRST_PIECE_SHARE = 1 / 64  # share of the simulated time to the first stop after which the first check is made
# Why `GracefulShutdown.advance` returned early.
SIGNAL, CHECKPOINT = "signal", "checkpoint"
# Seconds between two checks in live runs, which must pause for each. Schedulers usually wait 30 s before killing a job.
LIVE_PIECE_SECONDS = 10.0
# The length of a piece changes at most by these factors, since one measurement of the speed may be an outlier.
_MOST_SHRINKAGE, _MOST_GROWTH = 4, 16


class _PauseRequests(NamedTuple):
    """The reasons to pause on which all ranks have agreed."""

    has_signal: bool
    is_time_up: bool
    is_checkpoint_due: bool


class GracefulShutdown:
    """Simulates in short pieces. Between them, it checks whether a rank has received a signal or a checkpoint is due.

    A piece is the simulation between two such checks, and takes about `PIECE_SECONDS`. Its length does not affect the
    results. The run ends at the first check after a signal, or after `seconds_left`, the rest of its `stop.seconds`. A
    second Ctrl-C ends this process immediately.

    The caller sets `seconds_left` and the function `is_checkpoint_due`. Only the clock of rank 0 decides on these two,
    and on the length of the pieces.
    """

    def __init__(self) -> None:
        self.has_signal = False  # whether a signal has asked this process to stop
        self.seconds_left = math.inf  # real time until the run reaches its limit `stop.seconds`
        self.is_checkpoint_due: Callable[[], bool] = lambda: False
        self._piece_length = 0.0  # rounds or units of time that are planned for the current piece
        self._piece_progress = 0.0  # how many of them have been simulated
        self._piece_started_at = time.perf_counter()

    def on_signal(self, number: int, frame: object) -> None:
        """Remember that the run must stop at its next check. A Ctrl-C after an earlier signal ends it at once."""
        if self.has_signal and number == signal.SIGINT:
            raise KeyboardInterrupt
        self.has_signal = True

    def advance(self, runner: Runner, until: float, layout: Layout, whole: bool) -> str | None:
        """Simulate up to `until` in short pieces. After each piece, all ranks agree on whether to pause.

        Args:
            runner: simulates the run.
            until: the round or time of the next observation or planned checkpoint.
            layout: connects the ranks.
            whole: whether pieces must be whole rounds.

        Returns:
            `SIGNAL` or `CHECKPOINT` if the caller must save a checkpoint for this reason. None if the run has reached
            `until`, or has used up a budget or its `seconds_left`.
        """
        start_time = _clock_without_compilation()
        if self._piece_length == 0:  # The very first piece is short, since the speed is not known yet.
            self._piece_length = 1.0 if whole else (until - runner.now) * FIRST_PIECE_SHARE
        while runner.now < until:
            before = runner.now
            self._simulate_piece(runner, until, in_whole_rounds=whole)
            if self._must_check_for_pause(runner, until, layout):
                is_time_up_here = _clock_without_compilation() - start_time >= self.seconds_left
                requests = self._end_piece(layout, is_time_up_here, in_whole_rounds=whole)
                if requests.has_signal:
                    return SIGNAL
                if requests.is_time_up:
                    return None
                if requests.is_checkpoint_due:
                    return CHECKPOINT
            if runner.now <= before:  # A budget is used up, so the run cannot continue.
                break
        return None

    def _end_piece(self, layout: Layout, is_time_up_here: bool, in_whole_rounds: bool) -> _PauseRequests:
        """After a short piece of simulation, plan the next one, and return the reasons of all ranks to pause.

        With `in_whole_rounds`, the length of the next piece is an integer, because a round cannot be split.
        """
        now = time.perf_counter()
        proposed_length = self._length_of_next_piece(now - self._piece_started_at, in_whole_rounds)
        self._piece_started_at = now
        agreed_length, requests = self._agree_with_other_ranks(layout, proposed_length, is_time_up_here)
        self._plan_new_piece(agreed_length)
        return requests

    def _plan_new_piece(self, length: float) -> None:
        """Plan to simulate `length` rounds or units of time before the next check for a pause."""
        self._piece_length = length
        self._piece_progress = 0.0

    def _simulate_piece(self, runner: Runner, until: float, in_whole_rounds: bool) -> None:
        """Simulate up to the planned end of a piece, but not beyond the round or time `until`.

        Usually this continues the current piece, which an earlier call may have left unfinished. A live run follows
        real time, so its speed is known, and each call plans a new piece of `LIVE_PIECE_SECONDS`.
        """
        before = runner.now
        if runner.seconds_per_unit is not None:  # Only a live run has this value.
            self._plan_new_piece(LIVE_PIECE_SECONDS / runner.seconds_per_unit)
        rest = self._piece_length - self._piece_progress
        if in_whole_rounds:
            rest = max(1.0, math.floor(rest))
        runner.advance(min(until, before + rest))
        self._piece_progress += runner.now - before

    def _must_check_for_pause(self, runner: Runner, until: float, layout: Layout) -> bool:
        """Return whether the ranks must now agree on signals and checkpoints, which ends a piece of simulation.

        A piece ends after its planned length. In some cases it ends earlier, when the run reaches the round or time
        `until`, at which it is observed or saved.
        """
        if self._piece_progress >= self._piece_length * (1 - 1e-9):  # The factor allows for rounding errors.
            return True
        if runner.now < until:
            return False
        is_live = runner.seconds_per_unit is not None  # Only a run that follows real time has this value.
        if is_live:  # A live run never continues a piece, but starts a new one after each observation.
            return True
        if layout.size > 1:  # All ranks must decide alike. The two tests below could differ between them.
            return True
        if self.has_signal:
            return True
        # Observations may take much longer than the rounds between them, so the piece may be overdue.
        return time.perf_counter() - self._piece_started_at > PIECE_SECONDS

    def _length_of_next_piece(self, seconds_of_last_piece: float, in_whole_rounds: bool) -> float:
        """Return the rounds or time to simulate until the next check for signals.

        This piece of simulation should take about `PIECE_SECONDS` at the speed of the last one.
        """
        nonzero_seconds = max(seconds_of_last_piece, 1e-6)
        # The last piece may have ended early. Its simulated length gives the speed, and its planned one the bounds.
        simulated_length = self._piece_progress
        planned_length = self._piece_length
        ideal_length = simulated_length * PIECE_SECONDS / nonzero_seconds
        shortest = planned_length / _MOST_SHRINKAGE
        longest = _MOST_GROWTH * planned_length
        length = min(max(ideal_length, shortest), longest)
        return max(1, math.floor(length)) if in_whole_rounds else length

    def _agree_with_other_ranks(
        self, layout: Layout, proposed_length: float, is_time_up_here: bool
    ) -> tuple[float, _PauseRequests]:
        """Return the agreed length of the next piece of simulation, and the reasons to pause. All ranks call this.

        A signal on any rank counts. Rank 0 decides everything else.
        """
        # Other ranks read these bytes as float64, whatever the types of the four values are.
        message = np.array(
            [self.has_signal, proposed_length, is_time_up_here, self.is_checkpoint_due()], dtype=np.float64
        )
        messages = [part.view(np.float64) for part in layout.transport.all_gather(as_bytes(message))]
        has_signal = any(has_signal_there for has_signal_there, *_ in messages)
        message_of_rank_0 = messages[0].tolist()
        _, agreed_length, is_time_up, is_checkpoint_due = message_of_rank_0
        return agreed_length, _PauseRequests(has_signal, bool(is_time_up), bool(is_checkpoint_due))


def _clock_without_compilation() -> float:
    """Return the seconds on a clock that stands still during compilation, as the column `wall_seconds` does."""
    return time.perf_counter() - COMPILATION.seconds


@contextmanager
def handle_signals() -> Iterator[GracefulShutdown]:
    """Handle SIGTERM and Ctrl-C during a run."""
    shutdown = GracefulShutdown()
    with handled_by(shutdown.on_signal, *ending_signals(), signal.SIGINT):
        yield shutdown
