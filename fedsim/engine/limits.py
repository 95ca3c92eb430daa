"""The costs that a run may not exceed, such as gradients, bytes or simulated seconds.

A synchronous run undoes the round that exceeds a bound. An asynchronous one counts the events of a window of time
before it runs them. It stops at the event that uses up the budget, or just before the first one that would exceed it.
So both end at the same state for any number of ranks, and for any windows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.columns import CONDITIONS, COUNTS, Counts
from fedsim.engine.bounds import exceeded_at_start
from fedsim.parallel.collectives import reduce_counts

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]
# Function values can only reach their bound, because `queries.py` interrupts the round that would exceed it.
BUDGET_NAMES = tuple(name for name in COUNTS if name in CONDITIONS)


class Limits:
    """The bounds of `stop` for the costs of all ranks, and the one that has ended the run.

    A method that takes this rank's `counts` adds them up, so all ranks call it together. `totals` are already sums.

    Attributes:
        bounds: the limits of counts.
        seconds: the limit of the simulated seconds, or infinity.
        reached: the key of the limit that has ended the run, or None.
    """

    def __init__(self, stop: Mapping[str, float], layout: Layout) -> None:
        self.bounds = {name: float(bound) for name, bound in stop.items() if name in BUDGET_NAMES}
        self.seconds = stop.get("cluster_seconds", math.inf)
        self.reached: str | None = None
        self._stop = stop
        self._layout = layout

    def end_if_exceeded(self, totals: Mapping[str, float]) -> bool:
        """End the run and return True if a step with these resulting totals would exceed a limit."""
        exceeded = next((name for name, total in totals.items() if total > self._stop.get(name, math.inf)), None)
        self.reached = exceeded or self.reached
        return exceeded is not None

    def end_if_used_up(self, totals: Mapping[str, float]) -> None:
        """End the run if one of these totals has reached its limit."""
        self.reached = next((name for name, bound in self._stop.items() if totals.get(name, -math.inf) >= bound), None)

    def end_at_seconds(self) -> None:
        """End the run at the limit of its simulated seconds, unless a count has ended it before."""
        self.reached = self.reached or "cluster_seconds"

    def save(self) -> dict[str, NDArray]:
        """Return the entry of a checkpoint. The costs cannot show a limit that has prevented an event."""
        return {"stop.reached": np.array(self.reached or "")}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the reached limit, if the checkpoint has one."""
        self.reached = str(saved["stop.reached"]) or self.reached

    def first_exceeded(self, counts: Counts) -> str | None:
        """Return the first count that exceeds its bound."""
        return self._first_ending_budget(counts, lambda spent, bound: spent > bound)

    def refuse_start(self, counts: Counts) -> None:
        """Raise an `InputError` if the start of the algorithm alone exceeds a bound."""
        name = self.first_exceeded(counts)
        if name:
            raise exceeded_at_start(name, f"{self.bounds[name]:g}")

    def first_reached(self, counts: Counts) -> str | None:
        """Return the first count that has reached its bound."""
        return self._first_ending_budget(counts, lambda spent, bound: spent >= bound)

    def _first_ending_budget(self, counts: Counts, is_over: Callable[[float, float], bool]) -> str | None:
        """Return the name of the first budget for which `is_over(spent on all ranks, bound)` holds, or None."""
        if not self.bounds:
            return None
        totals = reduce_counts(counts.as_dict(), self._layout)
        return next((name for name, bound in self.bounds.items() if is_over(totals[name], bound)), None)

    def last_allowed(self, counts: Counts, time: Reals, costs: Mapping[str, Ints]) -> tuple[float, str] | None:
        """Return the time up to which the next events may run, and the name of the count that limits them.

        Return None if no count reaches its bound in these events.

        Args:
            counts: this rank's costs before the events.
            time: the time of each of this rank's events, float64 `[events]`.
            costs: for each bounded count, the cost of each event, int64 `[events]`. Only one rank counts an event.
        """
        spent_before = reduce_counts(counts.as_dict(), self._layout)
        times_of_all_ranks, costs_by_bound = self._events_of_all_ranks(time, costs)
        ends = []
        for (name, bound), event_costs in zip(self.bounds.items(), costs_by_bound, strict=True):
            end = _end_of_budget(bound, spent_before[name], times_of_all_ranks, event_costs)
            if end is not None:
                ends.append((end, name))
        return min(ends, key=lambda time_and_name: time_and_name[0], default=None)

    def _events_of_all_ranks(self, time: Reals, costs: Mapping[str, Ints]) -> tuple[Reals, Reals]:
        """Return the ascending times `[events]` of the events of all ranks, and their costs `[bounds, events]`."""
        # Each event is sent as one row: its time, and then its cost for each bound.
        cost_columns = [costs[name].astype(np.float64) for name in self.bounds]
        of_this_rank = np.stack([time, *cost_columns], axis=1)
        events = np.concatenate(self._layout.transport.gather(of_this_rank))
        sorted_events = events[np.argsort(events[:, 0], kind="stable")]
        return sorted_events[:, 0], sorted_events[:, 1:].T

    def could_be_reached(self, counts: Counts, most: Mapping[str, int]) -> bool:
        """Return whether a count could reach its bound if this rank's next events cost at most `most`."""
        worst_case = Counts()
        worst_case.restore({name: counts.as_dict()[name] + most[name] for name in self.bounds})
        return self.first_reached(worst_case) is not None


def _end_of_budget(bound: float, spent_before: int, times: Reals, costs: Reals) -> float | None:
    """Return the latest time up to which events may run without their total cost exceeding `bound`.

    The events have ascending `times` and these `costs`. The result is None if they stay below the bound, and -inf if
    the bound was reached before them.
    """
    spent = spent_before + np.cumsum(costs)
    events_at_or_over_bound = np.flatnonzero(spent >= bound)
    if not len(events_at_or_over_bound):
        return None
    if spent_before >= bound:
        return -np.inf
    moment = times[events_at_or_over_bound[0]]
    # On a cluster, events can have the same time. The budget allows all of them or none.
    last_at_moment = np.searchsorted(times, moment, side="right") - 1
    if spent[last_at_moment] == bound:
        return float(moment)  # These events use up the budget exactly, so they may run.
    return float(np.nextafter(moment, -np.inf))  # They would overshoot, so stop just before them.
