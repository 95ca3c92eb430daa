"""Computes a trial again to get the files that the table of trials does not keep, such as its model."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.errors import InputError
from fedsim.results.ownership import refuse_unsafe_folder
from fedsim.study.pending import read_pending_run
from fedsim.study.single_run import run_one

if TYPE_CHECKING:
    from fedsim.results.result import Result
    from fedsim.runtime.play import Progress
    from fedsim.scenario.scenario import Scenario


class _Trials(dict[str, "Scenario"]):
    """The trials of a study that have a script's objects, which a table cannot hold, by the names of their folders."""


# The objects may be large. So they only stay for the latest study, and for those whose results the script still has.
_trials_by_folder = weakref.WeakValueDictionary[Path, _Trials]()
_latest: list[_Trials] = []


def forget_latest_objects() -> None:
    """Free the objects of the latest study, unless the script still has its result."""
    _latest.clear()


def remember_objects(trials: Iterable[Scenario], tuning_folder: Path, result: object) -> None:
    """Keep the trials that have a script's objects, at least for as long as the `result` of their study exists."""
    kept = _trials_by_folder[tuning_folder.resolve()] = _Trials({run.folder: run for run in trials if run.needs_script})
    _latest[:] = [kept]
    weakref.finalize(result, len, kept)  # It refers to its argument until the result is freed.


def scenario_of_trial(trial: Result) -> Scenario:
    """Return the scenario with which a trial is computed again.

    Raises:
        InputError: the trial needs objects that this process lacks, or code from a folder that is not trusted.
        Unavailable: its files have changed.
    """
    folder = trial.folder.resolve()
    if scenario := _trials_by_folder.get(folder.parent, _Trials()).get(folder.name):
        return scenario
    if trial.facts.get("objects"):
        raise InputError(
            f"{trial.folder}: this trial must be computed again, which needs the Python objects of its study. First"
            " repeat the study's call with the same folder, which reuses all its runs"
        )
    refuse_unsafe_folder(trial.folder, plays=True)
    return replace(read_pending_run(trial.folder), folder=trial.folder.name)


def recompute(trial: Result, scenario: Scenario, folder: Path, progress: Progress | None) -> Result:
    """Simulate a trial in a new folder.

    Raises:
        InputError: the trial has finished with another digest.
    """
    again = run_one(scenario, folder, progress=progress)
    if trial.digest not in (None, again.digest):
        raise InputError(
            f"{trial.folder}: this trial was computed again, and its digest differs from the stored one. Use the"
            " machine, the versions and the data of the study, or run its cell as a new scenario"
        )
    return again
