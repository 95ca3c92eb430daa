"""Counts the trials of a search. Refused ones are free, and a search ends early if all raise the same exception."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.algorithms.spaces import step_key
from fedsim.results.result import Result
from fedsim.scenario.grid import Axes, count_values
from fedsim.scenario.learning_rate import LR
from fedsim.study.rank_agreement import on_root
from fedsim.study.searches.octaves import scale_of

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario

LEAST_RAISING_TRIALS = 5
SMALL_STEP_OCTAVES = 12.0  # below the start of the search


class TrialBudget:
    """The trials that a search on these axes may still make, out of `select.trials`. All ranks keep the same count."""

    def __init__(self, n_trials: int, axes: Axes, folder: Path) -> None:
        self._n_trials = n_trials
        self._axes = axes
        self._folder = folder
        self._n_started = 0
        self._n_refused = 0
        self._exceptions: set[str | None] = set()  # None stands for a run without one.
        self._had_small_step = False
        self._tried: dict[str, set[str]] = {key: set() for key in axes}

    def spend(self, runs: Sequence[Scenario]) -> None:
        """Count a trial that has ended. It has no runs if its method has rejected its values."""
        endings = on_root(lambda: [_ending_of(Result(self._folder / run.folder)) for run in runs])
        for run in runs:
            for key, values in self._tried.items():
                values.add(repr(run.cell[key]))
        if all(was_refused for was_refused, _ in endings):
            self._n_refused += 1
            return
        self._n_started += 1
        self._exceptions.update(exception for _, exception in endings)
        if None not in self._exceptions:
            self._had_small_step |= self._has_small_step(runs[0])

    @property
    def keeps_raising(self) -> bool:
        """Whether all trials have raised the same exception, although they had a small step and varied every key."""
        is_same = len(self._exceptions) == 1 and None not in self._exceptions
        has_varied_all = all(
            len(self._tried[key]) >= (len(axis) if isinstance(axis, tuple) else min(count_values(axis), 2))
            for key, axis in self._axes.items()
        )
        return is_same and has_varied_all and self._had_small_step and self._n_started >= LEAST_RAISING_TRIALS

    @property
    def remaining(self) -> int:
        """The number of further trials. Only `select.trials` refusals are free, since a method may refuse all cells."""
        if self.keeps_raising:
            return 0
        return self._n_trials - self._n_started - max(self._n_refused - self._n_trials, 0)

    def _has_small_step(self, run: Scenario) -> bool:
        """Return whether the step size is far below its start. If that is not tuned, the first number stands for it."""
        numbers = {key: axis for key, axis in self._axes.items() if not isinstance(axis, tuple)}
        algorithm = run.provided.algorithm or run.components["algorithm"]
        key = next((key for key in (LR, f"algorithm.{step_key(type(algorithm))}", *numbers) if key in numbers), None)
        if key is None:
            return False
        scale = scale_of(numbers[key])
        return scale.position(run.cell[key]) <= max(scale.start - SMALL_STEP_OCTAVES, (scale.start + scale.low) / 2)


def _ending_of(run: Result) -> tuple[bool, str | None]:
    return run.ending.was_refused, run.facts.get("exception") if run.ending.has_raised else None
