"""Keeps the prints and breakpoints in the code of users out of trials, and tells displays when a debugger starts."""

from __future__ import annotations

import io
import logging
import sys
import threading
import warnings
from bdb import BdbQuit
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

# The streams and hooks belong to the whole process, so two threads would restore them in the wrong order.
_HIDING = threading.RLock()


@contextmanager
def unseen() -> Iterator[None]:
    """Hide prints, logs and warnings, and skip all breakpoints. Use it for trials that are not the user's run."""
    import pdb

    with (
        _HIDING,
        redirect_stdout(_discarding_stream()),
        redirect_stderr(_discarding_stream()),
        warnings.catch_warnings(action="ignore"),
        _patched(sys, "breakpointhook", _do_nothing),
        _patched(pdb, "set_trace", _do_nothing),
    ):
        previously_disabled_level = logging.root.manager.disable
        previous_tracer = sys.gettrace()
        logging.disable()
        # Without its trace function, a debugger does not stop at the breakpoints that are set on lines.
        sys.settrace(None)
        try:
            yield
        finally:
            sys.settrace(previous_tracer)
            logging.disable(previously_disabled_level)


@contextmanager
def before_debugging(prepare: Callable[[], None]) -> Iterator[None]:
    """Call a function whenever pdb, or a debugger that is derived from it, is about to take the terminal."""
    import pdb

    create = pdb.Pdb.__init__

    def prepare_and_create(*arguments: Any, **options: Any) -> None:
        prepare()
        create(*arguments, **options)

    with _patched(pdb.Pdb, "__init__", prepare_and_create):
        yield


@contextmanager
def quitting_interrupts() -> Iterator[None]:
    """Let the command `quit` of a debugger act like Ctrl-C. As an error, it would only end one attempt of one run."""
    try:
        yield
    except Exception as error:
        if isinstance(error, BdbQuit) or isinstance(error.__cause__, BdbQuit):
            raise KeyboardInterrupt from None
        raise


def _discarding_stream() -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BytesIO(), encoding="utf-8", errors="replace")


def _do_nothing(*_: Any, **__: Any) -> None:
    pass


@contextmanager
def _patched(owner: Any, name: str, value: Any) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)
