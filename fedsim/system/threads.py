"""Threads that a run may use for work whose result does not depend on them."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar

import torch

THREADS = ContextVar("threads", default=1)


@contextmanager
def using_threads(count: int) -> Iterator[None]:
    """Let the runs in this context use up to `count` threads."""
    token = THREADS.set(count)
    try:
        yield
    finally:
        THREADS.reset(token)


def pool_of(count: int) -> ThreadPoolExecutor:
    """Return a pool of threads in which torch starts no further threads, because that would change the rounding."""
    return ThreadPoolExecutor(count, initializer=torch.set_num_threads, initargs=(1,))
