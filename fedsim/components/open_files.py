"""Completes the files that the user's modules and problems keep open, such as a log in a global variable.

Python does this when it exits. But a forked worker never gets there, and each run has new modules and objects. The old
ones are left to the garbage collector, which may close a descriptor before the buffer in front of it.
"""

from __future__ import annotations

import gc
import io
import os
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

_DEPTH = 5  # The file of a `csv.DictWriter` is at most this many references away from its owner.
_MOST_ENTRIES = 100  # A longer container has data.

_watched: set[_Watch] = set()
has_custom_code_run = False


class _Namespace:
    """Has the variables of a module. It is one of them, so unlike the module, it lives as long as its functions."""

    def __reduce__(self) -> Any:
        return tuple, ()  # A copy of the module in another process has other files.


class _Watch:
    """Holds the files of an owner until that is gone, so that they are never part of a dead cycle."""

    def __init__(self, owner: Any) -> None:
        self.owner = weakref.ref(owner, self._end)
        self.process = os.getpid()
        self.files: list[Any] = []

    def flush(self) -> None:
        if (owner := self.owner()) is not None:
            self.files = [*_files_of(owner)]
        for file in self.files:
            with suppress(OSError, ValueError):  # It may be closed.
                if file.writable():  # To flush a pipe that another thread reads would block.
                    file.flush()

    def _end(self, _reference: Any) -> None:
        _watched.discard(self)
        self.flush()
        self.files = []


def _files_of(owner: object) -> Iterator[Any]:
    """Yield the files in the attributes of an object and of the classes among them. A wrapper precedes its file."""
    values = [value for name, value in [*vars(owner).items()] if not name.startswith("__")]
    values += [member for value in values if issubclass(type(value), type) for member in vars(value).values()]
    for _ in range(_DEPTH):
        yield from (value for value in reversed(values) if issubclass(type(value), io.IOBase))
        holders = {id(value): value for value in values if _may_hold_file(value)}
        values = gc.get_referents(*holders.values())


def _may_hold_file(value: Any) -> bool:
    if issubclass(type(value), list | tuple | dict | set):
        return type(value) in (list, tuple, dict) and len(value) <= _MOST_ENTRIES
    return not issubclass(type(value), io.IOBase | ModuleType | FunctionType | type)


def watch(owner: object) -> None:
    """Remember a module that has just run, or an object that custom code has returned, with its open files."""
    global has_custom_code_run
    has_custom_code_run = True
    if isinstance(owner, ModuleType):
        variables = vars(owner)
        variables["__fedsim_namespace__"] = owner = _Namespace()
        owner.__dict__ = variables
    new = _Watch(owner)
    _watched.add(new)
    new.flush()


def flush() -> None:
    """Write out the files of all watched modules and objects."""
    for each in list(_watched):
        each.flush()


def close() -> None:
    """Close the files that this process has opened, as a compressed one needs. It is the last step of a process."""
    flush()
    streams = sys.stdin, sys.stdout, sys.stderr, sys.__stdin__, sys.__stdout__, sys.__stderr__
    own = [each for each in list(_watched) if each.process == os.getpid()]
    for file in [file for each in own for file in each.files]:
        if not any(file is stream or file is getattr(stream, "buffer", None) for stream in streams):
            with suppress(OSError, ValueError):
                if file.writable():
                    file.close()
