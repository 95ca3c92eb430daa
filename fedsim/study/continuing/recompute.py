"""Repeats a trial of the table in a new folder."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.errors import InputError
from fedsim.results.folder import RunFolder
from fedsim.results.ownership import refuse_unsafe_folder
from fedsim.results.result import Result
from fedsim.results.saved_scenarios import needs_script
from fedsim.study.execution.pending import read_pending_run
from fedsim.study.rank_agreement import on_root
from fedsim.study.single_run import run_one

if TYPE_CHECKING:
    from fedsim.runtime.play import Progress


def recompute(trial: Result, folder: Path, progress: Progress | None) -> Result:
    """Simulate a trial in a new folder. If that needs the objects of a script, write its stored files instead.

    Raises:
        InputError: the trial has finished with another digest, needs code from a folder that is not trusted, or has
            neither its objects nor its files.
        Unavailable: its data or its code have changed.
    """
    if needs_script(trial):
        if on_root(lambda: RunFolder(trial.folder).unpack(folder)):
            return Result(folder)
        raise InputError(
            f"{trial.folder}: this trial has stored no files, and needs the Python objects of its study. Repeat the"
            " study's call with the same folder"
        )
    refuse_unsafe_folder(trial.folder, plays=True)
    scenario = replace(read_pending_run(trial.folder), folder=trial.folder.name)
    again = run_one(scenario, folder, progress=progress)
    if trial.digest not in (None, again.digest):
        raise InputError(
            f"{trial.folder}: this trial was computed again, and its digest differs from the stored one. Use the"
            " machine, the versions and the data of the study, or run its cell as a new scenario"
        )
    return again
