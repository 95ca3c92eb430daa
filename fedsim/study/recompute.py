"""Computes a trial again to get the files that the table of trials does not keep, such as its model."""

from __future__ import annotations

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

# A table cannot hold a script's objects. They may be large, so only those of the latest study stay in memory.
_trials_with_objects: dict[Path, Scenario] = {}


def remember_objects(trials: Iterable[Scenario], tuning_folder: Path) -> None:
    """Keep the trials that have a script's objects, in place of those of an earlier study."""
    _trials_with_objects.clear()
    parent = tuning_folder.resolve()
    _trials_with_objects.update({parent / run.folder: run for run in trials if run.needs_script})


def scenario_of_trial(trial: Result) -> Scenario:
    """Return the scenario with which a trial is computed again.

    Raises:
        InputError: the trial needs objects that this process lacks, or code from a folder that is not trusted.
        Unavailable: its files have changed.
    """
    if scenario := _trials_with_objects.get(trial.folder.resolve()):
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
