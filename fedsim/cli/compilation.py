"""Tells the user why a first run starts slowly: numba compiles its numerical code."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from fedsim.cli.job import is_rank_zero
from fedsim.system.compilation import WAITING

MESSAGE = "Compiling numerical code can take a minute. Later runs reuse it, except for a custom loss."
WAITING_MESSAGE = "Another process compiles numerical code that this one needs. It waits for at most 30 seconds."
SECONDS_BEFORE_MESSAGE = 0.5  # seconds of compilation after which the message is shown


@contextmanager
def compilation_explained(tell: Callable[[str], None] | None) -> Iterator[None]:
    """Call `tell` once if numba compiles for longer than `SECONDS_BEFORE_MESSAGE`. With None, no message is shown."""
    if tell is None:
        yield
        return
    from numba.core import event

    class CompilationTimer(event.Listener):
        """Adds up the compilation time. Compiling a function includes compiling the functions that it calls."""

        nesting_depth = 0
        outermost_start_time = 0.0
        finished_seconds = 0.0
        has_told = False

        def on_start(self, event: Any) -> None:
            """Note that numba starts to compile a function. Tell the user once, when the total time becomes long."""
            now = time.perf_counter()
            if not self.nesting_depth:
                self.outermost_start_time = now
            self.nesting_depth += 1
            total_seconds = self.finished_seconds + now - self.outermost_start_time
            if not self.has_told and total_seconds >= SECONDS_BEFORE_MESSAGE:
                self.has_told = True
                tell(MESSAGE)

        def on_end(self, event: Any) -> None:
            self.nesting_depth -= 1
            if not self.nesting_depth:
                self.finished_seconds += time.perf_counter() - self.outermost_start_time

    class Waiting(event.Listener):
        has_told = False

        def on_start(self, event: Any) -> None:
            if not self.has_told:
                self.has_told = True
                tell(WAITING_MESSAGE)

        def on_end(self, event: Any) -> None:
            """The wait has no event at its end."""

    with event.install_listener("numba:compile", CompilationTimer()), event.install_listener(WAITING, Waiting()):
        yield


def write_to_stderr(message: str) -> None:
    """Write a line for a user without a progress display; in a job of several processes, rank 0 writes it."""
    if is_rank_zero():
        print(message, file=sys.stderr, flush=True)
