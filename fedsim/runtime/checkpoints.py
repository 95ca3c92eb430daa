"""Decides when a run saves its state: after a number of rounds or units of time, or after some minutes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from time import monotonic
from typing import Any

MINUTES = 10.0
# Largest share of the running time that checkpoints take if the scenario does not say how often to save.
MAX_SHARE_OF_TIME = 0.01


class Checkpoints:
    """The times of a run's checkpoints. They do not affect the results.

    Attributes:
        next: round or time of the next checkpoint by `checkpoint.every`, or infinity without this key.
        saves_end: whether the final state is saved, from which the run can be extended to a longer horizon.
    """

    def __init__(self, section: Mapping[str, Any] | None, now: float) -> None:
        """Plan the checkpoints from the scenario's section `checkpoint`, starting at round or simulated time `now`.

        The section has two optional triggers: `every` counts rounds or simulated time, and `minutes` counts real time.
        """
        keys = section or {}
        minutes = keys.get("minutes")
        # The interval of a trigger is infinite if the trigger is switched off, as with `minutes: 0`.
        self._every = float(keys.get("every") or math.inf)
        self._interval_seconds = _seconds_between_checkpoints(minutes, self._every)
        # Unless the user has set `minutes`, `is_due` postpones a checkpoint while saving would take too much time.
        self._limits_time_spent_saving = minutes is None
        # The final state is only saved if the user has asked for checkpoints: by a section that leaves a trigger on.
        has_trigger = self._every < math.inf or self._interval_seconds < math.inf
        self.saves_end = section is not None and has_trigger
        self._started_at = self._last_saved_at = monotonic()  # in real seconds
        self._seconds_spent_saving = self._seconds_of_last_save = 0.0
        self.next = _next_multiple(self._every, now)  # in rounds or simulated time

    def is_due(self) -> bool:
        """Return whether enough real time has passed for a checkpoint, by the clock of this process."""
        now = monotonic()
        if now - self._last_saved_at < self._interval_seconds:
            return False
        if not self._limits_time_spent_saving:  # The user has set `checkpoint.minutes`.
            return True
        # The next checkpoint is assumed to take as long as the last one.
        predicted_seconds_saving = self._seconds_spent_saving + self._seconds_of_last_save
        return predicted_seconds_saving <= MAX_SHARE_OF_TIME * (now - self._started_at)

    @contextmanager
    def saving(self, now: float) -> Iterator[None]:
        """Time the saving of the state at round or time `now`, and plan the next checkpoint afterwards."""
        start_time = monotonic()
        yield
        self._last_saved_at = monotonic()
        self._seconds_of_last_save = self._last_saved_at - start_time
        self._seconds_spent_saving += self._seconds_of_last_save
        self.next = _next_multiple(self._every, now)


def _seconds_between_checkpoints(minutes: float | None, every: float) -> float:
    """Return the real time between two checkpoints, or infinity if real time does not trigger any.

    Args:
        minutes: the user's setting, or None if there is none. 0 switches these checkpoints off.
        every: the rounds or simulated time between two checkpoints, or infinity if the user has not set it.
    """
    if minutes is None:
        is_every_set = every != math.inf
        return math.inf if is_every_set else 60 * MINUTES
    return math.inf if float(minutes) == 0 else 60 * float(minutes)


def _next_multiple(every: float, now: float) -> float:
    """Return the first multiple of `every` after `now`."""
    if every == math.inf:
        return math.inf
    count = math.floor(now / every) + 1
    if count * every > now:
        return count * every
    # `now / every` was rounded to just below a whole number, which made `count` one too small.
    return (count + 1) * every
