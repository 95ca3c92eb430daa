"""Ends a synchronous run at the limits of its counts, such as gradients, samples or bytes."""

from __future__ import annotations

from typing import ClassVar

from fedsim.engine.feature import Bound, Feature, Run
from fedsim.engine.limits import Limits


class CountBudget(Feature):
    """Ends a synchronous run at the bounds of its counts."""

    name: ClassVar[str] = "budget"

    def join(self, run: Run) -> None:
        self._limits = Limits(run.stop, run.layout)
        self._run = run

    def check_bounds(self) -> Bound | None:
        """Return a bound that the run's costs, including the current round, exceed or exactly reach. Otherwise None.

        Either ends the run. A round that exceeds a bound is undone, and one that only reaches it is kept.
        """
        totals_with_this_round = self._run.costs.after(self._run.counts)
        reached = self._limits.first_reached(totals_with_this_round)
        if reached is None:  # In a job, each test is a collective, and most rounds need only this one.
            return None
        exceeded = self._limits.first_exceeded(totals_with_this_round)
        return Bound(exceeded or reached, exceeded=exceeded is not None)
