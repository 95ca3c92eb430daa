"""Lets a run that an earlier version has started keep its inputs, so that it can be resumed or computed again.

Before 0.8.0, these are its spanning tree, the bounds of a large graph's constants, and the held-out text and messages
of experts. A run from before 0.10.0 keeps its reading of files, which matches the columns of router scores by position,
and takes a listed category such as NA for a missing cell.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_are_kept = ContextVar[tuple[bool, bool]]("keeps_earlier_inputs", default=(False, False))


@contextmanager
def earlier_inputs(predates_0_8: bool, predates_0_10: bool = False) -> Iterator[None]:
    """Build the objects of a run in this context."""
    token = _are_kept.set((predates_0_8, predates_0_10))
    try:
        yield
    finally:
        _are_kept.reset(token)


def keeps_earlier_inputs() -> bool:
    """Return whether the objects that are being built belong to a run from before 0.8.0."""
    return _are_kept.get()[0]


def keeps_earlier_reading() -> bool:
    """Return whether the files that are being read belong to a run from before 0.10.0."""
    return _are_kept.get()[1]
