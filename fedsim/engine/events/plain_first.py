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
from fedsim.system.compilation import COMPILATION
from fedsim.system.kernels import is_saved

SWITCH_AFTER_SECONDS = 3.0
"""Seconds of simple code after which a run switches, because it will probably take much longer."""
MOST_PLAIN_EVENTS = 50_000
"""Simple code takes over 60 microseconds for an event. So a run with more events would switch anyway."""
COMPILE_SECONDS = 10.0
"""About the time to compile the kernel. Once all runs together have spent it in simple code, the next run compiles."""
SECONDS_PER_BYTE = 0.01
"""The size of a tally file counts these seconds of simple code. Several processes can append to it at once."""
EVENTS = 10
"""Number of events between two looks at the clock. With large models, simple code takes a second for a few events."""

Play = Callable[[Batch], int]


class PlainFirst:
    """Runs batches of events, first with simple code, later with the compiled player.

    Args:
        plain: the simple player.
        make_compiled: creates the compiled player.
        tally_file: file that tells later runs how long the simple player has run.
    """

    def __init__(self, plain: Play, make_compiled: Callable[[], Play], tally_file: Path) -> None:
        self._plain = plain
        self._make_compiled = make_compiled
        self._tally_file = tally_file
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
        """Add to the time of uncompiled code, also in the tally file. Compile after `SWITCH_AFTER_SECONDS`."""
        counted = int(self._uncompiled_seconds / SECONDS_PER_BYTE)
        self._uncompiled_seconds += seconds
        if new := int(self._uncompiled_seconds / SECONDS_PER_BYTE) - counted:
            # The folder may not be writable.
            with suppress(OSError), self._tally_file.open("ab") as tally:
                tally.write(b"." * new)
        if self._uncompiled_seconds >= SWITCH_AFTER_SECONDS:
            self._compiled = self._make_compiled()


def plain_first(kernel: Any, plain: Callable[[], Play], compiled: Callable[[], Play], n_events: float = 0.0) -> Play:
    """Return a function that runs batches of events. It starts in plain Python if compiling may not be worth the wait.

    Args:
        kernel: the numba function that would have to be compiled.
        plain: creates the version in plain Python.
        compiled: creates the version that calls `kernel`.
        n_events: the expected number of events in the run.
    """
    if kernel.stats.cache_path is None:  # There is no cache that a later run could use.
        return compiled()
    if n_events > MOST_PLAIN_EVENTS:
        return compiled()
    code = kernel.py_func.__code__
    tally_file = Path(kernel.stats.cache_path) / f"{code.co_name}-{code.co_firstlineno}.wanted"
    is_worth_it = tally_file.exists() and tally_file.stat().st_size * SECONDS_PER_BYTE >= COMPILE_SECONDS
    is_compiled_in_this_process = bool(kernel.signatures)
    if is_compiled_in_this_process or is_worth_it or is_saved(kernel, first_argument=GRADIENT):
        return compiled()
    return PlainFirst(plain(), make_compiled=compiled, tally_file=tally_file)
