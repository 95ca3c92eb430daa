"""Lets a run that a version before 0.8.0 has started keep its inputs, so that it can be resumed or computed again.

These are its spanning tree, the bounds of a large graph's constants, and the held-out text and messages of experts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_are_kept = ContextVar("keeps_earlier_inputs", default=False)


@contextmanager
def earlier_inputs(are_kept: bool) -> Iterator[None]:
    """Build the objects of a run in this context."""
    token = _are_kept.set(are_kept)
    try:
        yield
    finally:
        _are_kept.reset(token)


def keeps_earlier_inputs() -> bool:
    """Return whether the objects that are being built belong to a run of an earlier version."""
    return _are_kept.get()
