"""Observations that wait for their metrics, because one call for many small models is faster than a call for each.

The run is then ahead of its table by a fraction of a second. The metrics are the same for every size of a group.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from time import perf_counter
from typing import TYPE_CHECKING

from fedsim.api.rows import alike, cloned
from fedsim.engine.row_blocks import as_tensor

if TYPE_CHECKING:
    from fedsim.runtime.observing.metrics import Observer
    from fedsim.runtime.observing.observation import Observation
    from fedsim.runtime.prepared import Prepared
    from fedsim.runtime.user_hooks import RunHooks

MOST_WAIT_SECONDS = 0.05  # seconds for which an observation may wait
MOST_WAITING_NUMBERS = 1 << 16  # parameters in the models of all waiting observations, which then stay in a cache


def backlog_of(p: Prepared, observer: Observer, hooks: RunHooks | None, until: tuple[str, float] | None) -> Backlog:
    """Return the backlog of a run, which pauses at the cost and amount `until`. It may have no metric that waits."""
    largest_group = MOST_WAITING_NUMBERS // max(p.layout.n * p.problem.dim, 1)
    # Postponed metrics are still computed if the run fails. With several processes, all of them would have to take part
    # in this, but some may have exited. A user's hook may look at the objects of the run, so it is called in its round.
    may_wait = p.layout.size == 1 and (hooks is None or hooks.only_displays) and observer.can_postpone_metrics
    if not may_wait or largest_group < 2:
        return Backlog(observer, (), 1)
    deciding = {*(p.scenario.stop or {}), until[0] if until else ""}
    return Backlog(observer, [name for name in observer.names if name not in deciding], largest_group)


class Backlog:
    """The observations of a run that are not recorded yet.

    Attributes:
        metrics: the metrics that may wait. They depend on nothing but the models.
    """

    def __init__(self, observer: Observer, metrics: Sequence[str], largest_group: int) -> None:
        self.metrics = tuple(metrics)
        self._observer = observer
        self._largest_group = largest_group
        self._waiting: list[Observation] = []
        self._group_size = 1
        self._group_started_at = perf_counter()

    def add(self, observation: Observation) -> bool:
        """Keep an observation with a copy of its models, and return whether it is time to record all that wait."""
        observation.models = cloned(as_tensor(observation.models))
        observation.ends_group = False
        self._waiting.append(observation)
        return len(self._waiting) >= self._group_size or perf_counter() - self._group_started_at > MOST_WAIT_SECONDS

    def take(self) -> list[Observation]:
        """Remove the waiting observations, and return them with all their metrics."""
        waiting = self._waiting
        if not waiting:
            return []
        self._waiting = []
        waiting[-1].ends_group = True
        # Consecutive observations share one call if they need the same metrics, and store their models in the same way.
        for (_, names), members in groupby(waiting, lambda seen: (alike(as_tensor(seen.models)), seen.missing)):
            group = list(members)
            rows = self._observer.metrics_of_observations([as_tensor(seen.models) for seen in group], names)
            for seen, metrics in zip(group, rows, strict=True):
                seen.row.update(metrics)

        # The next group should take about `MOST_WAIT_SECONDS`, including its metrics.
        now = perf_counter()
        size_at_same_speed = int(len(waiting) * MOST_WAIT_SECONDS / max(now - self._group_started_at, 1e-6))
        self._group_size = max(1, min(size_at_same_speed, self._largest_group))
        self._group_started_at = now
        return waiting
