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
# Why `GracefulShutdown.advance` returned early.
SIGNAL, CHECKPOINT = "signal", "checkpoint"
# The same for live runs, which must pause for a check. Schedulers usually wait 30 s before they kill a job.
LIVE_PIECE_SECONDS = 10.0


class _PauseRequests(NamedTuple):
    """The reasons to pause on which all ranks have agreed."""

    has_signal: bool
    is_time_up: bool
    is_checkpoint_due: bool


class GracefulShutdown:
    """Simulates in short pieces. Between them, it checks whether a rank has received a signal or a checkpoint is due.

    `seconds_left` is the rest of the run's `stop.seconds`. The run ends at the next check after that, which is within
    about half a second. `is_checkpoint_due` returns whether a checkpoint is due. Only the clock of rank 0 decides.
    After the first signal, the run ends at the next check. A second Ctrl-C ends this process immediately. Rank 0
    determines the length of the pieces for all ranks. It does not affect the results.
    """

    def __init__(self) -> None:
        self.has_signal = False  # whether a signal has asked this process to stop
        self.seconds_left = math.inf
        self.is_checkpoint_due: Callable[[], bool] = lambda: False  # whether a checkpoint is due
        # A piece is the simulation between two checks. Its length and progress are in rounds or units of time.
        self._piece_length = 0.0
        self._piece_progress = 0.0
        self._piece_started_at = time.perf_counter()

    def ask(self, number: int, frame: object) -> None:
        """Remember the signal."""
        if self.has_signal and number == signal.SIGINT:
            raise KeyboardInterrupt
        self.has_signal = True

    def advance(self, runner: Runner, until: float, layout: Layout, whole: bool) -> str | None:
        """Simulate up to `until` in short pieces, between which all ranks agree on whether to pause.

        Args:
            runner: simulates the run.
            until: the round or time at which to stop.
            layout: connects the ranks.
            whole: whether pieces must be whole rounds.

        Returns:
            `SIGNAL` or `CHECKPOINT` if the caller must save a checkpoint for this reason. None if the run has reached
            `until`, or has used up a budget or its `seconds_left`.
        """
        # As in `wall_seconds`, compilation does not count.
        begun = time.perf_counter() - COMPILATION.seconds
        is_live = runner.seconds_per_unit is not None
        if self._piece_length == 0:  # The very first piece is short, since the speed is not known yet.
            self._piece_length = 1.0 if whole else (until - runner.now) / 64
        while runner.now < until:
            before = runner.now
            runner.advance(min(until, before + self._plan_rest_of_piece(runner, whole)))
            self._piece_progress += runner.now - before
            if self._piece_has_ended(layout, is_live, is_at_observation=runner.now >= until):
                is_time_up_here = time.perf_counter() - COMPILATION.seconds - begun >= self.seconds_left
                proposed_length = self._restart_piece_timer(whole)
                requests = self._agree_with_other_ranks(layout, proposed_length, is_time_up_here)
                if requests.has_signal:
                    return SIGNAL
                if requests.is_time_up:
                    return None
                if requests.is_checkpoint_due:
                    return CHECKPOINT
            if runner.now <= before:  # A budget is used up, so the run cannot continue.
                break
        return None

    def _plan_rest_of_piece(self, runner: Runner, in_whole_rounds: bool) -> float:
        """Return how many rounds or units of time to simulate before the next check for signals.

        A piece is the simulation between two checks. A live run, which follows real time and has `seconds_per_unit`,
        starts a new piece of `LIVE_PIECE_SECONDS` in every call.
        """
        if runner.seconds_per_unit is not None:
            self._piece_length = LIVE_PIECE_SECONDS / runner.seconds_per_unit
            self._piece_progress = 0.0
        rest = self._piece_length - self._piece_progress
        return max(1.0, math.floor(rest)) if in_whole_rounds else rest

    def _piece_has_ended(self, layout: Layout, is_live: bool, is_at_observation: bool) -> bool:
        """Return whether the ranks must now agree on signals and checkpoints, which ends a piece of simulation.

        A piece ends after its planned length. It ends earlier at an observation if the run follows real time
        (`is_live`), has several ranks, has received a signal (`has_signal`), or has spent `PIECE_SECONDS` on the piece.
        """
        if self._piece_progress >= self._piece_length * (1 - 1e-9):
            return True
        # Observations may take much longer than the rounds between them, so a piece may also end at one.
        # Several ranks always end it there, because their own clocks could lead to different decisions.
        ends_at_observations = (
            is_live
            or layout.size > 1
            or self.has_signal
            or time.perf_counter() - self._piece_started_at > PIECE_SECONDS
        )
        return ends_at_observations and is_at_observation

    def _restart_piece_timer(self, in_whole_rounds: bool) -> float:
        """Start timing a new piece of simulation. Return the rounds or time that would take about `PIECE_SECONDS`."""
        now = time.perf_counter()
        ideal_length = self._piece_progress * PIECE_SECONDS / max(now - self._piece_started_at, 1e-6)
        # The length changes only by limited factors, since one measurement may be an outlier.
        length = min(max(ideal_length, self._piece_length / 4), 16 * self._piece_length)
        self._piece_started_at = now
        self._piece_progress = 0.0
        return max(1, math.floor(length)) if in_whole_rounds else length

    def _agree_with_other_ranks(self, layout: Layout, proposed_length: float, is_time_up_here: bool) -> _PauseRequests:
        """Agree on whether to pause, and set the length of the next piece of simulation. All ranks call this.

        A signal on any rank counts. Rank 0 decides everything else.
        """
        has_signal_here = self.has_signal
        # Other ranks read these bytes as float64, whatever the types of the four values are.
        message = np.array(
            [has_signal_here, proposed_length, is_time_up_here, self.is_checkpoint_due()], dtype=np.float64
        )
        messages = [part.view(np.float64) for part in layout.transport.all_gather(as_bytes(message))]
        has_signal = any(has_signal_there for has_signal_there, *_ in messages)
        _, self._piece_length, is_time_up, is_checkpoint_due = messages[0].tolist()
        return _PauseRequests(has_signal, bool(is_time_up), bool(is_checkpoint_due))


@contextmanager
def handle_signals() -> Iterator[GracefulShutdown]:
    """Handle SIGTERM and Ctrl-C during a run."""
    stopping = GracefulShutdown()
    with handled_by(stopping.ask, *ending_signals(), signal.SIGINT):
        yield stopping
