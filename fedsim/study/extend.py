"""Extends finished runs to a longer horizon, with the result of runs that had this horizon from the start.

The longer run is made in a copy of the folder, which replaces the original when it has finished. An error or a kill
therefore leaves the finished run as it was.
"""

from __future__ import annotations

import math
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim import __version__
from fedsim.errors import InputError
from fedsim.results.folder import CHECKPOINT, RUN, SCENARIO, RunFolder, from_json, to_json
from fedsim.results.models import rename, trust
from fedsim.results.result import Result
from fedsim.results.versions import version_of
from fedsim.runtime.build import prepare
from fedsim.runtime.parameters import CLASS, parameters_of
from fedsim.scenario.fingerprint import fingerprint
from fedsim.scenario.load import load_study
from fedsim.study.pending import read_pending_run
from fedsim.study.rank_agreement import on_root
from fedsim.study.single_run import run_one

if TYPE_CHECKING:
    from fedsim.api.algorithm import Algorithm
    from fedsim.runtime.play import Progress
    from fedsim.scenario.scenario import Scenario

HORIZON = "schedule.horizon"
LONGER, SHORTER = ".longer", ".shorter"  # endings of the copy, and of the original while it is replaced
ANEW = "Start a new run with this horizon"


def longer_scenario(run: Result, objects: Mapping[str, Any], overrides: Mapping[str, Any]) -> Scenario | None:
    """Return the scenario of a finished run with a new horizon, or None if the run already has this horizon.

    Raises:
        InputError: the first part of the longer run would differ from the finished one. The message says why.
    """
    if others := [key for key in overrides if key != HORIZON]:
        raise InputError(f"{others[0]}: a resumed run can only change {HORIZON}. Start a new run with this value")
    short = read_pending_run(run.folder, objects)
    study = load_study(run.folder / SCENARIO, overrides={**objects, **overrides}, base=run.base)
    inherited = {"variant": short.variant, "warnings": short.warnings, "reported_as": short.reported_as}
    long = replace(study.runs[0], **inherited, weights=short.weights, tuned_on=short.tuned_on)
    old_horizon = short.schedule["horizon"]
    new_horizon = long.schedule["horizon"]
    if new_horizon == old_horizon:
        return None
    if new_horizon < old_horizon:
        raise InputError(
            f"{HORIZON}: got {new_horizon:g}, but the run has the horizon {old_horizon:g}. Give a larger one"
        )
    if reason := _obstacle(run, short):
        raise InputError(f"{run.folder}: {reason}")
    _refuse_other_parameters(run, short, long)
    return long


def _obstacle(run: Result, scenario: Scenario) -> str:
    """Return the reason why a run cannot be extended, or an empty text."""
    if scenario.cell:
        return "the folders of a sweep are named by their content, with the horizon. Repeat the sweep with the new one"
    if run.status != "finished":
        return f"this run is {run.outcome}, and only finished runs can be extended. Resume it first, or start a new run"
    if scenario.privacy is not None:
        return f"the noise of a private run depends on its horizon. {ANEW}"
    if scenario.schedule.get("kind") == "live":
        return f"a run on real clocks cannot be repeated. {ANEW}"
    if "app" in (scenario.problem or {}):
        return "a Flower app decides itself how many rounds it runs. Start it again with another configuration"
    if run.facts["stopped_by"] != "horizon":
        return f"this run has ended before its horizon ({run.facts['stopped_by']}). Start a new run without this limit"
    return ""


def _refuse_other_parameters(run: Result, short: Scenario, long: Scenario) -> None:
    """Check that the algorithm has the same derived parameters and step sizes with both horizons."""
    shared: dict[str, Any] = {}
    before = prepare(short, shared)
    now = prepare(long, shared)
    # In an asynchronous run, fast nodes have passed the old horizon and kept the last planned step size, so the
    # comparison of step sizes must cover the new horizon.
    compared = short if before.kind.in_rounds else long
    _check_same_schedules(before.algorithm, now.algorithm, steps=math.ceil(compared.schedule["horizon"]))
    _check_same_derived_values(before.algorithm, now.algorithm)
    _check_recorded_parameters(run, before.algorithm)


def _check_same_schedules(old: Algorithm, new: Algorithm, steps: int) -> None:
    """Raise an error if a scheduled parameter differs between the old and the new horizon in the first steps."""
    for name, old_schedule in old._changing.items():
        last_planned = old._rounds_planned - 1
        if any(old_schedule(min(k, last_planned)) != new._changing[name](k) for k in range(steps)):
            raise InputError(f"algorithm.{name}: this schedule depends on the horizon. {ANEW}")


def _check_same_derived_values(old: Algorithm, new: Algorithm) -> None:
    """Raise an error if a parameter without a schedule differs between the old and the new horizon."""
    for name, old_value in vars(old).items():
        if name in ("_changing", "_rounds_planned"):
            continue
        new_value = vars(new).get(name)
        if old_value is not new_value and fingerprint(old_value) != fingerprint(new_value):
            raise InputError(f"algorithm.{name.lstrip('_')}: {old.called} derives it from the horizon. {ANEW}")


def _check_recorded_parameters(run: Result, algorithm: Algorithm) -> None:
    """Raise an error if the algorithm now has other parameters than the run has recorded."""
    parameters = from_json(to_json(parameters_of(algorithm)))
    difference = next(_differences(run.facts.get("parameters", {}), parameters), None)
    if difference is not None:
        name, recorded, value = difference
        raise InputError(f"algorithm.{name}: it is now {value}, but the run had {recorded}. {ANEW}")


def _differences(recorded: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted key and both values of public parameters that differ. A version may add keys or move classes."""
    for name, value in now.items():
        if name == CLASS or name.startswith("_") or name not in recorded:
            continue
        if isinstance(value, Mapping) and isinstance(recorded[name], Mapping):
            yield from ((f"{name}.{key}", old, new) for key, old, new in _differences(recorded[name], value))
        elif to_json(recorded[name]) != to_json(value):
            yield name, recorded[name], value


def extend(scenario: Scenario, folder: Path, progress: Progress | None) -> None:
    """Simulate the rest of a longer run, and replace the finished run in `folder` by it."""
    folder = folder.resolve()
    copy = folder.with_name(folder.name + LONGER)
    on_root(lambda: _copy_as_interrupted(scenario, folder, copy))
    run_one(scenario, copy, progress=progress, again=True)
    on_root(lambda: _swap(folder, copy))
    # `_swap` has moved the files. What follows only updates what this process remembers about the folder.
    rename(copy, folder)
    trust(folder)  # This process has run the custom code, so it may use it again to rebuild the model.


def _copy_as_interrupted(scenario: Scenario, folder: Path, copy: Path) -> None:
    """Make an interrupted run with the new horizon from the finished run, unless an earlier call has done that."""
    run = Result(folder)
    if (copy / RUN).exists() and Result(copy).facts.get("scenario_digest") == scenario.digest():
        return
    shutil.rmtree(copy, ignore_errors=True)
    # The report shows the shorter run. `run.json` is written last, and marks the copy as complete.
    shutil.copytree(folder, copy, symlinks=True, ignore=shutil.ignore_patterns(RUN, "report.html"))
    files = RunFolder(copy)
    usable = _usable_checkpoints(run, scenario, files)
    if usable:
        # Without saved parameters, the step sizes of the new rounds follow from the scenario.
        files.write_manifest([{**saved, "scenario": scenario.digest(), "parameters": {}} for saved in usable])
    else:
        shutil.rmtree(copy / CHECKPOINT, ignore_errors=True)
        print(f"fedsim: {folder} has no suitable checkpoint, so the run is repeated from its start", file=sys.stderr)
    inherited = {name: run.facts[name] for name in ("topology", "problem", "versions")}
    files.write_pending(scenario, **inherited, started_with=version_of(run.facts) if usable else __version__)


def _usable_checkpoints(short: Result, long: Scenario, files: RunFolder) -> list[dict[str, Any]]:
    """Return the checkpoints of a finished run from which the longer run can continue.

    The short run has a last row of metrics at its horizon, which the longer run may not record. So only checkpoints
    from before that row are usable; `saved["rows"]` counts the rows that a checkpoint has.
    """
    # The last row of the short run only recurs in the longer run if it falls on a regular observation.
    horizon_in_periods = short.settings["schedule"]["horizon"] / long.record["every"]
    long_has_last_row = abs(horizon_in_periods - round(horizon_in_periods)) < 1e-9 and not long.record.get("intervals")
    if long.keep is not None and not long_has_last_row:
        return []  # The kept best model may be from a row that the longer run lacks.
    return [saved for saved in files.checkpoints() if saved["rows"] < short.observations]


def _swap(folder: Path, copy: Path) -> None:
    """Replace the finished run in `folder` by the longer one in `copy`, which records where it came from."""
    short = Result(folder)
    files = RunFolder(copy)
    origin = {"horizon": short.settings["schedule"]["horizon"], "digest": short.digest}
    files.write_run({**files.read_run(), "extended_from": origin})
    folder.rename(folder.with_name(folder.name + SHORTER))
    # The old run is now set aside. This moves `copy` to `folder`, and then deletes the old run.
    finish_swaps(folder)


def finish_swaps(folder: Path) -> None:
    """Put the longer runs of a run or a study into place, also if a process was killed while it did that.

    A swap has three steps: rename the old run X to `X.shorter`, rename `X.longer` to X, and delete `X.shorter`. Any
    `X.shorter` thus marks an unfinished swap. If the second step is done already, it renames X to itself, which is
    harmless.
    """
    folder = folder.resolve()
    for shorter in (folder.with_name(folder.name + SHORTER), *folder.glob(f"*{SHORTER}")):
        place = shorter.with_suffix("")
        longer = shorter.with_suffix(LONGER)
        # The longer run is already in its place, or still under its temporary name.
        finished = place if place.exists() else longer
        if (shorter / RUN).exists() and (finished / RUN).exists() and "extended_from" in Result(finished).facts:
            finished.rename(place)
            shutil.rmtree(shorter)
