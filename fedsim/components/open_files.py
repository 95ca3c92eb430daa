"""Completes the files that the user's modules keep open, as in `LOG = open("steps.log", "a", encoding="utf-8")`.

Python does this when it exits. But a forked worker never gets there, and a file runs as a new module for each run. The
old modules are left to the garbage collector, which may close a descriptor before the buffer in front of it.
"""

from __future__ import annotations

import gc
import io
import os
import sys
import weakref
from contextlib import suppress
from types import ModuleType
from typing import Any

_watched: weakref.WeakSet[_Variables] = weakref.WeakSet()
has_custom_code_run = False


class _Variables:
    """The variables of one execution of a module. It is one of them, so it lives as long as any of its functions."""

    def __init__(self, module: ModuleType) -> None:
        self.values = vars(module)
        self.process = os.getpid()
        self.files: list[Any] = []
        # The finaliser holds the files until it has flushed them, so that they are never part of a dead cycle.
        weakref.finalize(self, _flush, self.files)

    def __reduce__(self) -> Any:
        return tuple, ()  # A copy of the module in another process has other files.

    def flush(self) -> None:
        values = [*self.values.values()]
        values += [member for value in values if issubclass(type(value), type) for member in vars(value).values()]
        self.files[:] = [value for value in values if issubclass(type(value), io.IOBase)]
        _flush(self.files)


def watch(module: ModuleType) -> None:
    """Remember a module of the user that has just run, with the files that it has opened."""
    global has_custom_code_run
    has_custom_code_run = True
    vars(module)["__fedsim_variables__"] = variables = _Variables(module)
    _watched.add(variables)
    variables.flush()


def flush() -> None:
    """Write out the files in the variables and classes of the user's modules."""
    for variables in list(_watched):
        variables.flush()


def close() -> None:
    """Close the files of the modules that this process has run. A command or a worker does this as its last step."""
    flush()
    own = [variables for variables in _watched if variables.process == os.getpid()]
    files = [file for variables in own for file in reversed(variables.files)]
    for name in [variables.values["__name__"] for variables in own]:
        sys.modules.pop(name, None)
    del own
    if has_custom_code_run:
        gc.collect()  # This finishes the objects that have further files.
    streams = sys.stdin, sys.stdout, sys.stderr, sys.__stdin__, sys.__stdout__, sys.__stderr__
    for file in files:
        if not any(file is stream or file is getattr(stream, "buffer", None) for stream in streams):
            with suppress(OSError, ValueError):
                file.close()


def _flush(files: list[Any]) -> None:
    for file in files:
        with suppress(OSError, ValueError):  # It may be closed.
            file.flush()
