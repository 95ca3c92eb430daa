"""Starts a run with simple code if its fast player has not been compiled on this machine yet.

To compile the event kernel takes some seconds, in which a short run is already finished without it. All players give
identical results, so a longer run can switch between two events.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.engine.events.clocks import Batch
from fedsim.engine.events.kernel import GRADIENT
from fedsim.parallel.machine import COMPILATION
from fedsim.system.kernels import is_saved

SWITCH_AFTER_SECONDS = 3.0
"""Seconds of simple code after which a run switches. This is about as long as to compile the kernel."""
SHORT_RUN_SECONDS = 0.3
"""If a run takes more seconds of simple code than this, the next run compiles the kernel when it starts."""
EVENTS = 10
"""Number of events between two looks at the clock. With large models, simple code takes a second for a few events."""

Play = Callable[[Batch], int]


class PlainFirst:
    """Runs batches of events, first with simple code, later with the compiled player.

    Args:
        plain: the simple player.
        make_compiled: creates the compiled player.
        marker_file: file that tells later runs to compile at once.
    """

    def __init__(self, plain: Play, make_compiled: Callable[[], Play], marker_file: Path) -> None:
        """Start with the uncompiled function `plain`, and call `make_compiled` once the run proves to be long.

        A long run creates the empty `marker_file`, so that later runs compile at once.
        """
        self._plain = plain
        self._make_compiled = make_compiled
        self._marker_file = marker_file
        self._compiled: Play | None = None
        self._uncompiled_seconds = 0.0

    def __call__(self, batch: Batch) -> int:
        """Run a batch, and return the first event with a value that is not finite, or -1."""
        begin = 0
        n_events = len(batch.time)
        while begin < n_events:
            if self._compiled is None:
                # Run only a few events, because `_play_plainly` may then switch to compiled code.
                end = min(begin + EVENTS, n_events)
                first_non_finite = self._play_plainly(batch.part(begin, end))
            else:
                end = n_events
                first_non_finite = self._compiled(batch.part(begin, end))
            if first_non_finite >= 0:
                return begin + first_non_finite
            begin = end
        return -1

    def _play_plainly(self, events: Batch) -> int:
        """Run events with uncompiled code, and return the index of the first with a non-finite value, or -1.

        If the run proves to be long, switch to compiled code for the later events.
        """
        started = time.perf_counter()
        # This slow code replaces the wait for the compiler. So it is left out of the reported running time, as that
        # wait would be.
        with COMPILATION.counted():
            first_non_finite = self._plain(events)
        has_diverged = first_non_finite >= 0
        if not has_diverged:
            self._compile_if_run_is_long(time.perf_counter() - started)
        return first_non_finite

    def _compile_if_run_is_long(self, seconds: float) -> None:
        """Add to the time spent on events in uncompiled code, and react if the run proves to be long.

        After `SHORT_RUN_SECONDS`, a marker file tells later runs to compile from the start. After
        `SWITCH_AFTER_SECONDS`, this run compiles too.
        """
        was_short = self._uncompiled_seconds <= SHORT_RUN_SECONDS
        self._uncompiled_seconds += seconds
        is_long = self._uncompiled_seconds > SHORT_RUN_SECONDS
        if was_short and is_long:
            # The folder may not be writable.
            with suppress(OSError):
                self._marker_file.touch()
        if self._uncompiled_seconds >= SWITCH_AFTER_SECONDS:
            self._compiled = self._make_compiled()


def plain_first(kernel: Any, plain: Callable[[], Play], compiled: Callable[[], Play]) -> Play:
    """Return a function that runs batches of events. It starts in plain Python if compiling may not be worth the wait.

    Args:
        kernel: the numba function that would have to be compiled.
        plain: creates the version in plain Python.
        compiled: creates the version that calls `kernel`.
    """
    if kernel.stats.cache_path is None:  # There is no cache that a later run could use.
        return compiled()
    # An earlier run that proved to be long has left a marker file in numba's cache, to request compilation at once.
    code = kernel.py_func.__code__
    marker_file = Path(kernel.stats.cache_path) / f"{code.co_name}-{code.co_firstlineno}.wanted"
    is_requested = _has_run_requested_compilation(marker_file, source_file=Path(code.co_filename))
    is_compiled_in_this_process = bool(kernel.signatures)
    if is_compiled_in_this_process or is_requested or is_saved(kernel, first_argument=GRADIENT):
        return compiled()
    return PlainFirst(plain(), make_compiled=compiled, marker_file=marker_file)


def _has_run_requested_compilation(marker_file: Path, source_file: Path) -> bool:
    """Return whether an earlier, long run has left its marker file since the kernel's source last changed."""
    return marker_file.exists() and marker_file.stat().st_mtime >= source_file.stat().st_mtime
