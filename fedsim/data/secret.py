"""Tells the readers whether the records are secret. No cell may then decide how another one is read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_ARE_SECRET = ContextVar("records are secret", default=False)
are_secret = _ARE_SECRET.get


@contextmanager
def reading_records(*, secret: bool) -> Iterator[None]:
    token = _ARE_SECRET.set(secret)
    try:
        yield
    finally:
        _ARE_SECRET.reset(token)
