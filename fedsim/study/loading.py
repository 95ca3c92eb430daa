"""Loads the study that the arguments of `run`, `steps` or a check describe."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any

from fedsim.errors import InputError
from fedsim.results.folder import RUN, SCENARIO, RunFolder
from fedsim.results.result import Result
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.overrides import parse_overrides
from fedsim.scenario.shipped import located

Source = str | PathLike[str] | Mapping[str, Any] | Study | None


def study_of(
    scenario: Source, sections: Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any], short: bool
) -> Study:
    """Load the study of a file or a dictionary. A study that is already loaded accepts no changes.

    `sections` replace those of the scenario, and `overrides` take precedence over both. `short` applies the scenario's
    block for a short version.

    Raises:
        InputError: the scenario is invalid.
    """
    if isinstance(scenario, Study):
        if sections or overrides or short:
            raise InputError("run: a loaded study cannot be changed. Pass sections, overrides and short to load_study")
        return scenario
    if isinstance(scenario, Mapping | None):
        return load_study({**(scenario or {}), **sections}, overrides=overrides, short=short)
    if isinstance(scenario, str | PathLike):
        return _study_of_file(scenario, sections, overrides, short)
    return load_study(scenario)  # This raises the usual error about a scenario of the wrong type.


def found(scenario: str | PathLike[str]) -> Path:
    """Return the path of `located`. The folder of a trial in a table counts as existing, with its `scenario.yaml`."""
    path = Path(scenario)
    return path if RunFolder(path).is_in_table or _is_scenario_of_trial(path) else located(scenario)


def _is_scenario_of_trial(file: Path) -> bool:
    return file.name == SCENARIO and RunFolder(file.parent).is_in_table


def _study_of_file(
    file: str | PathLike[str], sections: Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any], short: bool
) -> Study:
    """Load a scenario file. `sections` replace those of the file, and `overrides` take precedence over both."""
    if sections:
        overrides = {**sections, **parse_overrides(overrides)}
    if _is_scenario_of_trial(Path(file)):
        trial = Result(Path(file).parent)
        return load_study(trial._saved_settings, overrides=overrides, short=short, base=trial.base)
    return load_study(file, overrides=overrides, short=short, base=_base_of(located(file)))


def _base_of(file: Path) -> Path | None:
    """Return the folder of the files that a scenario names, if a run has written the scenario.

    Otherwise return None: the files are next to the scenario.
    """
    is_in_run_folder = file.name == SCENARIO and (file.parent / RUN).exists()
    return Result(file.parent).base if is_in_run_folder else None
