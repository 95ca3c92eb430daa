"""Observations that wait for their metrics, because one call for many small models is faster than a call for each.

The run is then ahead of its table by a fraction of a second. The metrics are the same for every size of a group.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from fedsim.api.rows import alike, repeated
from fedsim.engine.row_blocks import Models, as_tensor

if TYPE_CHECKING:
    from fedsim.runtime.observing.framing import Frame
    from fedsim.runtime.observing.metrics import Observer

MOST_WAIT_SECONDS = 0.05  # seconds for which an observation may wait
MOST_WAITING_NUMBERS = 1 << 16  # parameters in the models of all waiting observations, which then stay in a cache


class Observation(NamedTuple):
    """An observation at the planned round or time `target`, with the models `[rows, dim + buffers]`."""

    target: float
    row: dict[str, Any]
    models: Models
    frame: Frame | None


class _Waiting(NamedTuple):
    """An observation, with the names of the metrics that still have to be computed for it."""

    observation: Observation
    metrics: Sequence[str]


def _group_key(entry: _Waiting) -> tuple[bool, Sequence[str]]:
    """Return a key that is equal for observations whose metrics can be computed in one call."""
    nodes_share_one_row = alike(as_tensor(entry.observation.models))
    return nodes_share_one_row, entry.metrics


class Backlog:
    """The observations of a run that are not recorded yet.

    Args:
        observer: computes the metrics.
        names: the metrics that may wait. They must depend on nothing but the models.
        size: number of parameters of all nodes.
    """

    def __init__(self, observer: Observer, names: Sequence[str], size: int) -> None:
        """Start an empty backlog, in which the metrics `names` wait to be computed for a group of observations.

        An observation holds `size` parameters, and a group at most `MOST_WAITING_NUMBERS`. If not even two observations
        fit, waiting gains nothing, and no metric waits.
        """
        self._observer = observer
        self._largest_group = MOST_WAITING_NUMBERS // max(size, 1)
        self.postponed_metrics = tuple(names) if self._largest_group > 1 else ()
        self._waiting: list[_Waiting] = []
        self._group_size = 1
        self._group_started_at = time.perf_counter()

    def add(self, observation: Observation, skipped: Collection[str]) -> None:
        """Keep an observation with a copy of its models, which later rounds may overwrite.

        The metrics in `skipped` are not due at this observation, and will not be computed for it.
        """
        models = as_tensor(observation.models)
        if alike(models):
            # All rows are views of one stored row, so only that one is copied.
            copy = repeated(models[:1].clone(), len(models))
        else:
            # NumPy copies small arrays faster than torch.
            copy = torch.from_numpy(models.numpy().copy())
        if skipped:
            names = [name for name in self.postponed_metrics if name not in skipped]
        else:
            names = self.postponed_metrics
        self._waiting.append(_Waiting(observation._replace(models=copy), names))

    @property
    def is_due(self) -> bool:
        """Whether the waiting observations should be recorded now."""
        return (
            len(self._waiting) >= self._group_size or time.perf_counter() - self._group_started_at > MOST_WAIT_SECONDS
        )

    def complete_and_take(self) -> list[Observation]:
        """Remove the waiting observations, and return them with all their metrics."""
        waiting = self._waiting
        self._waiting = []
        if not waiting:
            return []
        # Consecutive observations share one call if they need the same metrics, and store their models in the same way.
        for _, entries in groupby(waiting, _group_key):
            group = list(entries)
            self._fill_in_metrics([entry.observation for entry in group], group[0].metrics)
        self._adapt_group_size(len(waiting))
        return [entry.observation for entry in waiting]

    def _fill_in_metrics(self, observations: Sequence[Observation], names: Sequence[str]) -> None:
        """Compute these metrics for all observations in one call, and add them to their rows."""
        models = [as_tensor(observation.models) for observation in observations]
        metrics_by_observation = self._observer.metrics_of_observations(models, names)
        for observation, metrics in zip(observations, metrics_by_observation, strict=True):
            observation.row.update(metrics)

    def _adapt_group_size(self, last_size: int) -> None:
        """Choose the size of the next group so that it takes about `MOST_WAIT_SECONDS`, including its metrics."""
        now = time.perf_counter()
        seconds_of_last_group = max(now - self._group_started_at, 1e-6)  # never 0, since it is a divisor
        size_at_same_speed = int(last_size * MOST_WAIT_SECONDS / seconds_of_last_group)
        self._group_size = max(1, min(size_at_same_speed, self._largest_group))
        self._group_started_at = now
