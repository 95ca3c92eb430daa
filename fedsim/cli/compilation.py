"""Tells the user why a first run starts slowly: numba compiles its numerical code."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from fedsim.cli.job import leads

MESSAGE = "Compiling numerical code. This takes some seconds, and later runs read it from a cache."
SECONDS_BEFORE_MESSAGE = 0.5  # seconds of compilation after which the message is shown


@contextmanager
def compilation_explained(tell: Callable[[str], None] | None) -> Iterator[None]:
    """Call `tell` once if numba compiles for longer than `SECONDS_BEFORE_MESSAGE`. With None, no message is shown."""
    if tell is None:
        yield
        return
    from numba.core import event

    class Watch(event.Listener):
        """Adds up the compilation time. Compiling a function includes compiling the functions that it calls."""

        depth = 0
        began = 0.0
        spent = 0.0
        told = False

        def on_start(self, event: Any) -> None:
            """Note that numba starts to compile a function. Tell the user once, after `SECONDS_BEFORE_MESSAGE` in all.

            `depth` counts nested compilations. The outermost one started at `began`, and the finished ones took `spent`
            seconds.
            """
            now = time.perf_counter()
            if not self.depth:
                self.began = now
            self.depth += 1
            if not self.told and self.spent + now - self.began >= SECONDS_BEFORE_MESSAGE:
                self.told = True
                tell(MESSAGE)

        def on_end(self, event: Any) -> None:
            self.depth -= 1
            if not self.depth:
                self.spent += time.perf_counter() - self.began

    with event.install_listener("numba:compile", Watch()):
        yield


def write_to_stderr(message: str) -> None:
    """Write a line for a user without a progress display; in a job of several processes, rank 0 writes it."""
    if leads():
        print(message, file=sys.stderr, flush=True)
