"""Loads the study that the arguments of `run`, `steps` or a check describe."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any

from fedsim.errors import InputError
from fedsim.results.folder import RunFolder
from fedsim.results.saved_scenarios import is_scenario_of_trial, load_scenario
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
        # Only overrides can change the sections of a file.
        return load_scenario(scenario, {**sections, **parse_overrides(overrides)} if sections else overrides, short)
    return load_study(scenario)  # This raises the usual error about a scenario of the wrong type.


def found(scenario: str | PathLike[str]) -> Path:
    """Return the path of `located`. The folder of a trial in a table counts as existing, with its `scenario.yaml`."""
    path = Path(scenario)
    return path if RunFolder(path).is_in_table or is_scenario_of_trial(path) else located(scenario)
