"""Ends a synchronous run at the limits of its counts, such as gradients, samples or bytes."""

from __future__ import annotations

from typing import ClassVar

from fedsim.engine.feature import Bound, Feature, Run
from fedsim.engine.limits import Limits
from fedsim.parallel.collectives import reduce_counts


class CountBudget(Feature):
    """Ends a synchronous run at the bounds of its counts."""

    name: ClassVar[str] = "budget"

    def join(self, run: Run) -> None:
        self._bounds = Limits(run.stop, run.layout).bounds
        self._run = run

    def check_bounds(self) -> Bound | None:
        """Return a bound that the run's costs, including the current round, exceed or exactly reach. Otherwise None.

        Either ends the run. A round that exceeds a bound is undone, and one that only reaches it is kept.
        """
        if not self._bounds:
            return None
        run = self._run
        totals = reduce_counts(run.costs.after(run.counts, self._bounds), run.layout)
        reached = None
        for name, bound in self._bounds.items():
            if totals[name] > bound:
                return Bound(name, exceeded=True)
            if totals[name] == bound:
                reached = reached or Bound(name, exceeded=False)
        return reached
