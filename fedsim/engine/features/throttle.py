"""Gradients that are slowed down on purpose, to show on one machine what heavy models and slow hosts would do."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar

from fedsim.engine.feature import Feature


@dataclass(frozen=True)
class Throttle(Feature):
    """Each gradient takes at least `seconds`, and `slowness` times as long as it would.

    Only real time changes. Results and counts stay the same.
    """

    name: ClassVar[str] = "throttle"

    seconds: float = 0.0
    slowness: float = 1.0

    @contextmanager
    def computing(self, count: int) -> Iterator[None]:
        """Slow down the computation of `count` gradients by sleeping after it.

        Each gradient takes at least `self.seconds`. The resulting time is then stretched by the factor `slowness`.
        """
        start = time.perf_counter()
        yield
        elapsed = time.perf_counter() - start
        wanted_duration = max(elapsed, count * self.seconds) * self.slowness
        time.sleep(wanted_duration - elapsed)


def of(engine: dict[str, Any], rank: int) -> Throttle | None:
    """Return the throttle of a rank from the scenario's `engine` section; None if it does not slow this rank down."""
    seconds = float(engine.get("gradient_seconds") or 0.0)
    slowness_by_rank = {int(key): value for key, value in (engine.get("slow") or {}).items()}
    slowness = float(slowness_by_rank.get(rank, 1.0))
    if seconds == 0.0 and slowness == 1.0:
        return None
    return Throttle(seconds, slowness)
