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

LONG_SECONDS = 3.0  # of computation. Waiting for other programs, or for the compiler, does not count.


@contextmanager
def announced_if_slow(what: str, remedy: str) -> Iterator[None]:
    """Tell the user `what` is being computed and how to skip it, once the block has used `LONG_SECONDS` of CPU time.

    A background thread checks the time, and prints at most one line on standard error.
    """
    done = threading.Event()

    def cpu_seconds_without_compilation() -> float:
        return time.process_time() - COMPILATION.seconds

    def watch(cpu_seconds_at_start: float) -> None:
        seconds_between_checks = LONG_SECONDS / 3
        while not done.wait(seconds_between_checks):
            if COMPILATION.active:
                continue
            cpu_seconds_used = cpu_seconds_without_compilation() - cpu_seconds_at_start
            if cpu_seconds_used > LONG_SECONDS:
                print(f"fedsim: computing {what}. To skip this, {remedy}", file=sys.stderr, flush=True)
                return

    # Launchers store the rank of a process in one of these environment variables. Only one process should print.
    is_rank_zero = all(os.environ.get(name, "0") == "0" for name in RANKS)
    if is_rank_zero:
        threading.Thread(target=watch, args=(cpu_seconds_without_compilation(),), daemon=True).start()
    try:
        yield
    finally:
        done.set()
