"""Clocks that tell long work from a blocked process. Other threads can read them. Outside Linux, they never stand."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

# Heartbeats and progress bars take less than this share of a core.
BUSY_SHARE = 0.1


def _clock_of_this_thread() -> Callable[[], int]:
    """Return a clock that runs while the calling thread computes."""
    if sys.platform != "linux":
        return time.monotonic_ns
    clock = time.pthread_getcpuclockid(threading.get_ident())
    return lambda: time.clock_gettime_ns(clock)


def clock_with_helpers() -> Callable[[], int]:
    """Return a clock that also runs while the calling thread waits for busy threads or child processes."""
    of_thread = _clock_of_this_thread()
    n_times_busy = 0
    last_surplus = 0.0

    def read() -> int:
        nonlocal n_times_busy, last_surplus
        surplus = time.process_time() - BUSY_SHARE * time.monotonic()
        n_times_busy += surplus > last_surplus
        last_surplus = surplus
        return of_thread() + n_times_busy + _nanoseconds_of_workers() + _ticks_of_descendants("self")

    return read


def _nanoseconds_of_workers() -> int:
    """Return the CPU time of threads such as those of a pool. Heartbeats and progress bars are daemons."""
    nanoseconds = 0
    for thread in threading.enumerate():
        if not thread.daemon:
            with suppress(OSError):
                nanoseconds += int(Path(f"/proc/self/task/{thread.native_id}/schedstat").read_bytes().split()[0])
    return nanoseconds


def _ticks_of_descendants(process: str) -> int:
    ticks = 0
    with suppress(OSError):  # A process or thread has just ended.
        for listing in Path("/proc", process, "task").glob("*/children"):
            for child in listing.read_text(encoding="ascii").split():
                fields = Path("/proc", child, "stat").read_bytes().rpartition(b")")[2].split()
                ticks += sum(map(int, fields[11:15])) + _ticks_of_descendants(child)  # from utime to cstime
    return ticks
