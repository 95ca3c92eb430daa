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

DELAY = 0.05  # seconds for which an observation may wait
NUMBERS = 1 << 16  # parameters in the models of all waiting observations, which then stay in a cache


class Observation(NamedTuple):
    """An observation at the planned round or time `target`, with the models `[rows, dim + buffers]`."""

    target: float
    row: dict[str, Any]
    models: Models
    frame: Frame | None


class Backlog:
    """The observations of a run that are not recorded yet.

    Args:
        observer: computes the metrics.
        names: the metrics that may wait. They must depend on nothing but the models.
        size: number of parameters of all nodes.
    """

    def __init__(self, observer: Observer, names: Sequence[str], size: int) -> None:
        self._observer = observer
        self._most = NUMBERS // max(size, 1)
        self.names = tuple(names) if self._most > 1 else ()
        self._waiting: list[tuple[Observation, Sequence[str]]] = []
        self._group = 1
        self._since = time.perf_counter()

    def add(self, observation: Observation, skipped: Collection[str]) -> None:
        """Keep an observation with a copy of its models, which later rounds may overwrite."""
        models = as_tensor(observation.models)
        if alike(models):
            copy = repeated(models[:1].clone(), len(models))
        else:
            copy = torch.from_numpy(models.numpy().copy())
        if skipped:
            names = [name for name in self.names if name not in skipped]
        else:
            names = self.names
        self._waiting.append((observation._replace(models=copy), names))

    @property
    def is_due(self) -> bool:
        """Whether the waiting observations should be recorded now."""
        return len(self._waiting) >= self._group or time.perf_counter() - self._since > DELAY

    def take(self) -> list[Observation]:
        """Remove the waiting observations, and return them with all their metrics."""
        waiting = self._waiting
        self._waiting = []
        if not waiting:
            return []

        def kind_of(entry: tuple[Observation, Sequence[str]]) -> tuple[bool, Sequence[str]]:
            """Return what the observations of one call must share: whether all rows are equal, and their metrics."""
            observation, names = entry
            return alike(as_tensor(observation.models)), names

        for (_, names), similar in groupby(waiting, kind_of):
            _, rows, models, _ = zip(*(observation for observation, _ in similar), strict=True)
            for row, metrics in zip(rows, self._observer.of_group(models, names), strict=True):
                row |= metrics
        # The next group should take about as long as the delay, including its metrics.
        now = time.perf_counter()
        n_within_delay = int(len(waiting) * DELAY / max(now - self._since, 1e-6))
        self._group = max(1, min(n_within_delay, self._most))
        self._since = now
        return [observation for observation, _ in waiting]
