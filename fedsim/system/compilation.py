"""The time in which this process compiles kernels."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

WAITING = "fedsim:waiting"  # numba's event if this process has waited for another one to compile a kernel


class Compilation:
    """Measures the time in which this process compiles kernels.

    This time counts neither as running time nor as missing progress.

    Attributes:
        seconds: total time so far.
        active: whether the process is compiling now.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._depth = 0
        self._since = 0.0

    @property
    def active(self) -> bool:
        return self._depth > 0

    def watch(self) -> None:
        """Register with numba to measure compilations, and the loading of compiled code from its cache."""
        from numba.core import event

        compilation = self  # Within the listener, `self` is the listener.

        class Listener(event.Listener):
            def on_start(self, event: Any) -> None:
                compilation._begin()

            def on_end(self, event: Any) -> None:
                compilation._end()

        # numba holds this lock while it compiles, and while it loads code from its cache.
        event.register("numba:compiler_lock", Listener())

    @contextmanager
    def counted(self) -> Iterator[None]:
        """Count the time in this context as compiling.

        Use it while waiting for another process to compile a kernel, or while slow code stands in for that kernel.
        """
        self._begin()
        try:
            yield
        finally:
            self._end()

    def _begin(self) -> None:
        if self._depth == 0:
            self._since = time.perf_counter()
        self._depth += 1

    def _end(self) -> None:
        self._depth -= 1
        if not self._depth:
            self.seconds += time.perf_counter() - self._since


COMPILATION = Compilation()
