"""Decides when the unit of time of a live run grows, and when it returns to an earlier length."""

from __future__ import annotations

# Minimal number of exchanges for a meaningful rate.
MIN_PLANNED_EXCHANGES = 200
# If a smaller fraction of the planned exchanges is completed, the unit of time is increased.
MIN_ACHIEVED_SHARE = 0.9
# Largest factor by which one such increase lengthens the unit.
_MAX_STRETCH_AT_ONCE = 4.0


class Shortfall:
    """Compares the completed exchanges of a job with the planned ones, whenever these are enough for a rate.

    Attributes:
        has_compared: whether the latest call has ended such a window of exchanges.
    """

    def __init__(self) -> None:
        self._n_completed = self._n_planned = 0.0
        self.has_compared = False

    def stretch(self, n_completed: float, n_planned: float) -> float:
        """Add further exchanges, and return the factor by which the unit must grow so that all would fit."""
        self._n_completed += n_completed
        self._n_planned += n_planned
        self.has_compared = self._n_planned > MIN_PLANNED_EXCHANGES
        if not self.has_compared:
            return 1.0
        achieved = max(self._n_completed, 1.0) / self._n_planned
        self._n_completed = self._n_planned = 0.0
        return min(1 / achieved, _MAX_STRETCH_AT_ONCE) if achieved < MIN_ACHIEVED_SHARE else 1.0


class Recovery:
    """Takes back stretches whose cause has passed, such as the pause of a rank.

    One window cannot tell a pause from slow links, on which a method may diverge. So the unit grows at once, and only
    returns to an earlier length if the measured time of later exchanges fits into it. That time may miss a cause, so
    each return that fails at once doubles the number of windows that the next one needs.
    """

    def __init__(self) -> None:
        self._earlier_units: list[float] = []  # ascending
        self._n_fitting_windows = 0
        self._n_needed_windows = 1
        self._has_just_returned = False

    def leave(self, unit: float) -> None:
        """Remember a unit that has been too short."""
        self._earlier_units.append(unit)
        self._n_fitting_windows = 0
        if self._has_just_returned:
            self._n_needed_windows *= 2
        self._has_just_returned = False

    def unit_after(self, unit: float, busy_seconds: float) -> float:
        """Return the unit after a window without a shortfall, whose exchanges took `busy_seconds` in each `unit`."""
        if self._has_just_returned:
            self._n_needed_windows = 1
        fitting = [earlier for earlier in self._earlier_units if earlier >= busy_seconds]
        self._n_fitting_windows = self._n_fitting_windows + 1 if fitting else 0
        self._has_just_returned = self._n_fitting_windows >= self._n_needed_windows
        if not self._has_just_returned:
            return unit
        del self._earlier_units[-len(fitting) :]
        return fitting[0]
