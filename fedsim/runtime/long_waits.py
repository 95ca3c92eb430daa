"""Tells the user what a long preparation computes, and how to avoid it."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from fedsim.files import RANKS
from fedsim.parallel.machine import COMPILATION

LONG = 3.0  # seconds of computation. Waiting for other programs, or for the compiler, does not count.


@contextmanager
def explained(what: str, remedy: str) -> Iterator[None]:
    """Print a line on standard error if this context computes for long."""
    done = threading.Event()

    def clock() -> float:
        return time.process_time() - COMPILATION.seconds

    def watch(begun: float) -> None:
        while not done.wait(LONG / 3):
            if not COMPILATION.active and clock() - begun > LONG:
                print(f"fedsim: computing {what}. To skip this, {remedy}", file=sys.stderr, flush=True)
                return

    if all(os.environ.get(name, "0") == "0" for name in RANKS):
        threading.Thread(target=watch, args=(clock(),), daemon=True).start()
    try:
        yield
    finally:
        done.set()
