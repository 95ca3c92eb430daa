"""Leaves out the observations at which a cost has not passed a further power of `record.spacing`."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.columns import CLOCKS, COUNTS
from fedsim.errors import InputError
from fedsim.parallel.collectives import compute_on_root, reduce_counts
from fedsim.results.recorder import read_metrics

if TYPE_CHECKING:
    from fedsim.engine.runner import Runner
    from fedsim.runtime.prepared import Prepared

MOST_IDLE_TIME = 1000  # rounds or units of time without any spending, after which a run needs a horizon


class Spacing:
    """Decides at the multiples of `record.every` whether a run is observed. All ranks call it together.

    The decision only depends on the cost and on the last row, so a resumed run has the rows of an uninterrupted one.

    Attributes:
        last_observed: the round or time of the latest observation.
    """

    def __init__(self, p: Prepared, runner: Runner) -> None:
        ((self._cost, self._factor),) = p.scenario.record["spacing"].items()
        self._prepared = p
        self._runner = runner
        self.last_observed = -math.inf
        self._level = math.nan  # of the cost at the latest observation
        self._last_growth = 0.0, -math.inf  # the round or time at which the cost has last grown, and its value

    def resume(self, folder: Path, n_observed: int) -> None:
        """Continue after the first `n_observed` rows in the folder."""

        def last_row() -> dict[str, float]:
            return read_metrics(folder).slice(n_observed - 1, 1).to_pylist()[0]

        row = compute_on_root(last_row, self._prepared.layout.transport)
        self.last_observed = float(row[self._prepared.kind.time_column])
        self._level = self._level_of(row[self._cost])

    def is_due(self, now: float, is_at_horizon: bool) -> bool:
        """Return whether the runner, which has advanced to the round or time `now` if it could, is observed there.

        Raises:
            InputError: the run has no horizon, and does not spend its budget.
        """
        runner = self._runner
        if is_at_horizon or runner.now < now or runner.reached_limit or runner.reason:
            return True
        spent = self._spent(now)
        grown_at, spent_then = self._last_growth
        if spent > spent_then:
            self._last_growth = now, spent
        elif now - grown_at >= MOST_IDLE_TIME and self._prepared.scenario.horizon == math.inf:
            raise InputError(
                f"schedule.horizon: missing, but {self._prepared.algorithm.called} has spent no {self._cost} from"
                f" {self._prepared.kind.time_column} {grown_at:g} to {now:g}, so its budget may never end it. Set a"
                " horizon, or compare another cost"
            )
        level = self._level_of(spent)
        is_due = level != self._level
        self._level = level
        return is_due

    def _level_of(self, spent: float) -> float:
        return math.floor(math.log(spent, self._factor)) if spent > 0 else -math.inf

    def _spent(self, now: float) -> float:
        if self._cost in CLOCKS:
            return now
        if self._cost in COUNTS:
            own = {self._cost: getattr(self._runner.counts, self._cost)}
            return reduce_counts(own, self._prepared.layout)[self._cost]
        return float(self._runner.state_metrics()[self._cost] or 0.0)


def notes_on_unspent_budget(p: Prepared) -> list[str]:
    """Return a note for a run that its horizon has ended, if it has a budget."""
    stop = p.scenario.stop or {}
    return [
        f"schedule.horizon has ended {p.algorithm.called} before its budget of {stop[cost]:g} {cost}. Raise the"
        " horizon, or remove it"
        for cost in p.scenario.record.get("spacing", ())
        if cost in stop
    ]
