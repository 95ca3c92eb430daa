"""Temporary handlers for Ctrl-C and for the signals of schedulers."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from fedsim.errors import Stopped


def ending_signals() -> list[int]:
    """Return the signals that end a run after a checkpoint: SIGTERM, and SIGUSR1 unless the program uses it.

    `launch/mpirun.sh` sends SIGUSR1, because Open MPI leaves too little time after SIGTERM.
    """
    is_free = hasattr(signal, "SIGUSR1") and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL
    if not is_free:
        return [signal.SIGTERM]
    return [signal.SIGTERM, signal.SIGUSR1]


def signal_self(number: int) -> None:
    """Send a signal to this process, from any thread."""
    if signal.getsignal(number) == signal.SIG_DFL:
        # On Windows, `raise_signal` would kill the other threads and unload torch, which waits for their GIL for ever.
        os.kill(os.getpid(), number)
    else:
        # On Windows, `os.kill` would end the process without calling the handler.
        signal.raise_signal(number)


@contextmanager
def interruptible() -> Iterator[None]:
    """Raise `KeyboardInterrupt` on the first Ctrl-C, in code that takes long and whose results are saved anyway."""
    with handled_by(signal.default_int_handler, signal.SIGINT):
        yield


@contextmanager
def stopped_on_sigterm(message: str) -> Iterator[None]:
    """Raise `Stopped` on the first SIGTERM of a scheduler."""

    def stop(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)  # A second one could leave child processes running.
        raise Stopped(message)

    with handled_by(stop, *ending_signals()):
        yield


@contextmanager
def handled_by(handler: Callable[[int, FrameType | None], None], *numbers: int) -> Iterator[None]:
    """Install a signal handler temporarily. Python allows this only in the main thread; others change nothing."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    earlier_handlers = {number: signal.signal(number, handler) for number in numbers if is_main_thread}
    try:
        yield
    finally:
        for number, earlier in earlier_handlers.items():
            signal.signal(number, earlier)
