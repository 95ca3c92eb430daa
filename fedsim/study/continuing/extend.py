"""Extends finished runs to a longer horizon, with the result of runs that had this horizon from the start.

The longer run is made in a subfolder, from copies of the run's files. Its files replace these when it has finished. An
error or a kill therefore leaves the finished run as it was, and the other files of the folder stay.
"""

from __future__ import annotations

import filecmp
import math
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim import __version__
from fedsim.errors import Diverged, InputError, shell_word
from fedsim.files import patiently
from fedsim.results.facts import version_of
from fedsim.results.folder import (
    CHECKPOINT,
    CLIENTS,
    EXTENSION,
    PAGES,
    RUN,
    WRITTEN,
    RunFolder,
    files_of_checkpoints,
    from_json,
    to_json,
    write_facts,
)
from fedsim.results.migrations import displaced_runs
from fedsim.results.models import MEAN_FILE, NODES_FILE, POINTS_FILE, allow_rebuilding, move_cached_module
from fedsim.results.result import Result, horizon_of, unfinished_extension
from fedsim.results.saved_scenarios import changed_scenario, with_rules_of
from fedsim.runtime.build import prepare
from fedsim.runtime.parameters import CLASS, parameters_of
from fedsim.scenario.fingerprint import fingerprint
from fedsim.study.execution.pending import State, claim, has_ended
from fedsim.study.rank_agreement import on_root
from fedsim.study.single_run import run_one
from fedsim.system.locks import alone

if TYPE_CHECKING:
    from fedsim.api.algorithm import Algorithm
    from fedsim.runtime.play import Progress
    from fedsim.scenario.scenario import Scenario

HORIZON = "schedule.horizon"
FINISHED = f"{EXTENSION}-finished"  # the subfolder of the longer run while its files are moved up
NEW_RUN_ADVICE = "Start a new run with this horizon"
# These files describe the end of the shorter run, and the longer one need not write all of them again.
FINAL_FILES = MEAN_FILE, NODES_FILE, POINTS_FILE, CLIENTS, *PAGES
# `run.json` is written last, `plots` may have the user's files, and runs with a `trace` cannot be extended.
REPLACED = {*WRITTEN, *PAGES} - {RUN, "plots", "trace"}


def longer_scenario(
    run: Result, old: Scenario, objects: Mapping[str, Any], overrides: Mapping[str, Any], cache: dict[str, Any]
) -> Scenario | None:
    """Return the scenario of a finished run with a new horizon, or None if the run already has this horizon.

    `old` is its stored scenario, and `cache` has the objects that were built for it.

    Raises:
        InputError: the first part of the longer run would differ from the finished one. The message says why.
    """
    if others := [key for key in overrides if key != HORIZON]:
        raise InputError(f"{others[0]}: a resumed run can only change {HORIZON}. Start a new run with this value")
    new = replace(changed_scenario(run, {**objects, **overrides}), in_given=old.in_given, named=old.named)
    continued = replace(with_rules_of(new, run.facts), sources=old.sources, accepted_changes=old.accepted_changes)
    if "spacing" not in old.record and "horizon" not in old.schedule:
        raise InputError(f"{run.folder}: a run without a horizon cannot be extended. {NEW_RUN_ADVICE}")
    if "spacing" in old.record:
        raise InputError(
            f"{run.folder}: a run with select.budget or record.spacing cannot be extended. {NEW_RUN_ADVICE}"
        )
    old_horizon = old.schedule["horizon"]
    new_horizon = new.schedule["horizon"]
    if new_horizon == old_horizon:
        return None
    if new_horizon < old_horizon:
        raise InputError(
            f"{HORIZON}: got {new_horizon:g}, but {run.folder} has the horizon {old_horizon:g}. Give a larger one"
        )
    if reason := _reason_not_to_extend(run, old):
        raise InputError(f"{run.folder}: {reason}")
    _refuse_other_parameters(run, old, continued, cache)
    # A run that is repeated from its start keeps nothing of its past. Only rank 0 sees the checkpoints.
    return continued if on_root(lambda: bool(_usable_checkpoints(run, new))) else new


def _reason_not_to_extend(run: Result, scenario: Scenario) -> str:
    """Return the reason why a run cannot be extended, or an empty text."""
    is_in_sweep = bool(scenario.cell) or scenario.is_tuning  # The names of such folders have a hash of the horizon.
    if is_in_sweep:
        return "the folders of a sweep are named by their content, with the horizon. Repeat the sweep with the new one"
    if run.status != "finished":
        remedy_if_ended = "Start a new run. In a study, extend the other runs by their own folders"
        advice = remedy_if_ended if has_ended(run.folder) else "Resume it first, or start a new run"
        return f"only finished runs can be extended, and the status of this one is {run.outcome!r}. {advice}"
    if scenario.privacy is not None:
        return f"the noise of a private run depends on its horizon. {NEW_RUN_ADVICE}"
    if scenario.schedule.get("kind") == "live":
        return f"a run on real clocks cannot be repeated. {NEW_RUN_ADVICE}"
    if "app" in (scenario.problem or {}):
        return "a Flower app decides itself how many rounds it runs. Start it again with another configuration"
    if run.ending.cause != "horizon":
        return f"this run has ended before its horizon ({run.ending}). Start a new run without this limit"
    return ""


def _refuse_other_parameters(
    run: Result, old_scenario: Scenario, new_scenario: Scenario, object_cache: dict[str, Any]
) -> None:
    """Raise an error if the finished `run` has used other parameters than the longer one would.

    Schedules and derived parameters must not depend on the horizon. The parameters must also still equal those that
    the run has recorded.
    """
    old = prepare(old_scenario, object_cache)
    new = prepare(new_scenario, object_cache)
    if old.kind.in_rounds:
        n_steps_to_compare = math.ceil(old_scenario.schedule["horizon"])
    else:
        # An asynchronous schedule plans one step per unit of time, but a fast node makes more. The finished run may
        # thus have used any step of the new schedule, so all of them are compared.
        n_steps_to_compare = math.ceil(new_scenario.schedule["horizon"])
    _check_same_schedules(old.algorithm, new.algorithm, steps=n_steps_to_compare)
    _check_same_derived_values(old.algorithm, new.algorithm)
    _check_recorded_parameters(run, old.algorithm)


def _check_same_schedules(old: Algorithm, new: Algorithm, steps: int) -> None:
    """Raise an error if a scheduled parameter differs between the old and the new horizon in the first steps."""
    for name, old_schedule in old._changing.items():  # `_changing` maps parameters to functions of the round.
        last_old_round = old._rounds_planned - 1
        for k in range(steps):
            old_value = old_schedule(min(k, last_old_round))  # After its last planned round, the value is held.
            new_value = new._changing[name](k)
            if old_value != new_value:
                raise InputError(f"algorithm.{name}: this schedule depends on the horizon. {NEW_RUN_ADVICE}")


def _check_same_derived_values(old: Algorithm, new: Algorithm) -> None:
    """Raise an error if a parameter without a schedule differs between the old and the new horizon."""
    # `_changing` holds the schedules, which are compared separately, and `_peaks` follows from them.
    allowed_to_differ = ("_changing", "_peaks", "_rounds_planned")
    for name, old_value in vars(old).items():
        if name in allowed_to_differ:
            continue
        new_value = vars(new).get(name)
        if old_value is not new_value and fingerprint(old_value) != fingerprint(new_value):
            raise InputError(
                f"algorithm.{name.lstrip('_')}: {old.called} derives it from the horizon. {NEW_RUN_ADVICE}"
            )


def _check_recorded_parameters(run: Result, algorithm: Algorithm) -> None:
    """Raise an error if the algorithm now has other parameters than the run has recorded."""
    parameters = from_json(to_json(parameters_of(algorithm)))
    difference = next(_differences(run.facts.get("parameters", {}), parameters), None)
    if difference is not None:
        name, recorded, value = difference
        raise InputError(f"algorithm.{name}: it is now {value}, but the run had {recorded}. {NEW_RUN_ADVICE}")


def _differences(recorded: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted key, the recorded value and the current value of each public parameter that differs.

    Two differences are ignored, because an update of fedsim may cause them without changing the results: parameters
    that the run has not recorded, and the entry `CLASS`, which holds the module and name of a class.
    """
    for name, value in now.items():
        if name == CLASS or name.startswith("_") or name not in recorded:
            continue
        if isinstance(value, Mapping) and isinstance(recorded[name], Mapping):
            for inner_key, old, new in _differences(recorded[name], value):
                yield f"{name}.{inner_key}", old, new
        elif isinstance(value, float) and isinstance(recorded[name], float) and math.isfinite(value):
            # Another processor may derive other last digits.
            if not math.isclose(recorded[name], value, rel_tol=1e-8):
                yield name, recorded[name], value
        elif to_json(recorded[name]) != to_json(value):
            yield name, recorded[name], value


def extend_run(checked: Result, scenario: Scenario, folder: Path, progress: Progress | None) -> None:
    """Simulate the rest of a longer run, and replace the finished run in `folder` by it.

    `checked` is the finished run as `longer_scenario` has seen it.

    Raises:
        InputError: another command extends this run, or has just done so.
        Diverged: the longer run has diverged. The finished one stays.
    """
    copy = folder / EXTENSION
    with claim(folder) as state:
        if state is State.HELD_BY_OTHER or on_root(lambda: Result(folder).digest) != checked.digest:
            raise InputError(f"{folder}: another command works on this run. Repeat this one when it has ended")
        on_root(lambda: _copy_as_interrupted(scenario, folder, copy))
        try:
            run_one(scenario, copy, progress=progress, again=True)  # `again` resumes the copy from its last checkpoint.
        except Diverged as error:
            kept = f"{folder} keeps the horizon {horizon_of(checked):g}, since the longer run in {copy} has diverged"
            raise Diverged(f"{kept}: {error}") from error
        on_root(lambda: _swap(folder, copy))
    _keep_model_available(old_folder=copy, new_folder=folder)


def mention_unfinished_extension(runs: Sequence[Result], root: Path) -> None:
    """Say how to continue an extension of these runs in `root`, since a resume without its horizon does not."""
    for run in runs:
        longer = unfinished_extension(run.folder)
        if longer is None:
            continue
        horizon = horizon_of(longer)
        suits_all_runs = all(other.status == "finished" and horizon_of(other) <= horizon for other in runs)
        command = f"fedsim resume {shell_word(root if suits_all_runs else run.folder)} {HORIZON}={horizon:.15g}"
        advice = f"It has diverged: {longer.folder}" if longer.outcome == "diverged" else f"`{command}` continues it"
        print(f"fedsim: an extension of {run.folder} has not finished. {advice}", file=sys.stderr)


def _keep_model_available(old_folder: Path, new_folder: Path) -> None:
    """Let the user ask for the trained network of a run that this process has simulated, and whose folder has moved."""
    # This process caches trained networks by the folders of their runs.
    move_cached_module(old_folder, new_folder)
    # Building the network again may need the scenario's custom code. This is safe, as the run has just executed it.
    allow_rebuilding(new_folder)


def _copy_as_interrupted(scenario: Scenario, folder: Path, copy: Path) -> None:
    """Copy the finished run in `folder` to `copy`, where it becomes an interrupted run of the longer `scenario`.

    The copy keeps the checkpoints from which the longer run can continue. If an earlier attempt has left a copy for the
    same scenario, that one is kept as it is.
    """
    if earlier := unfinished_extension(folder):
        has_same_changes = earlier.facts.get("accepted_changes", {}).keys() <= scenario.accepted_changes.keys()
        if earlier.facts.get("scenario_digest") == scenario.digest() and has_same_changes:
            return
        print(f"fedsim: removing {copy}, an unfinished extension to {horizon_of(earlier):g}", file=sys.stderr)
    files = RunFolder.create(copy)
    # Other files, as those of hooks, stay.
    for path in (copy / name for name in (RUN, *REPLACED)):
        if path.is_file():
            path.unlink()
    files.remove_checkpoints()
    for path in folder.iterdir():
        if path.name in REPLACED and path.name not in FINAL_FILES and path.is_file():
            shutil.copy2(path, copy)

    run = Result(folder)
    usable_checkpoints = _usable_checkpoints(run, scenario)
    if usable_checkpoints:
        _copy_checkpoints(usable_checkpoints, folder, scenario, files)
    else:
        print(f"fedsim: {folder} has no suitable checkpoint, so the run is repeated from its start", file=sys.stderr)
    inherited_facts = {name: run.facts[name] for name in ("topology", "problem", "versions")}
    if usable_checkpoints and "kept_parameters" in run.facts:
        inherited_facts["kept_parameters"] = run.facts["kept_parameters"]
    # A run that is repeated from its start is started by this version of fedsim.
    starting_version = version_of(run.facts) if usable_checkpoints else __version__
    files.write_pending(scenario, **inherited_facts, started_with=starting_version)


def _copy_checkpoints(checkpoints: list[dict[str, Any]], folder: Path, scenario: Scenario, copy: RunFolder) -> None:
    """Copy checkpoints from `folder`, so that the run of the longer `scenario` accepts them as its own."""
    (copy.path / CHECKPOINT).mkdir(exist_ok=True)
    for name in files_of_checkpoints(checkpoints):
        with suppress(FileNotFoundError):  # The longer run reports the damage, and tries the previous checkpoint.
            shutil.copy2(folder / CHECKPOINT / name, copy.path / CHECKPOINT)
    # The entry "parameters" has the algorithm's settings, such as the step sizes up to the old horizon. A resumed run
    # would restore them. They are cleared, so that the longer run computes its own from its scenario.
    new_entries = {"scenario": scenario.digest(), "parameters": {}}
    copy.write_manifest([checkpoint | new_entries for checkpoint in checkpoints])


def _usable_checkpoints(finished: Result, longer: Scenario) -> list[dict[str, Any]]:
    """Return the checkpoints of the finished run from which the longer run can continue.

    Every run observes its metrics at its horizon. The longer run may have no observation at the old horizon, so
    nothing that depends on this observation can be reused.
    """
    if finished.facts.get("has_secret_samples"):
        return []  # Their seed depends on the horizon.
    old_horizon = horizon_of(finished)
    keeps_best_model = longer.kept_metric or finished.facts.get("returns_best")
    if keeps_best_model and not _observes_at(longer, old_horizon):
        return []  # The saved best model may stem from an observation that the longer run does not make.
    # `rows` counts the observations before a checkpoint. These must not include the last one, at the old horizon.
    checkpoints = RunFolder(finished.folder).checkpoints()
    return [checkpoint for checkpoint in checkpoints if checkpoint["rows"] < finished.observations]


def _observes_at(scenario: Scenario, time: float) -> bool:
    """Return whether a run makes a regular observation of all its metrics at this round or time."""
    n_periods = time / scenario.record.get("every", 1)
    is_regular_observation = abs(n_periods - round(n_periods)) < 1e-9
    # With `record.intervals`, an observation may skip some metrics.
    always_records_all_metrics = not scenario.record.get("intervals")
    return is_regular_observation and always_records_all_metrics


def _swap(folder: Path, copy: Path) -> None:
    """Replace the finished run in `folder` by the longer one in `copy`, which records where it came from."""
    short = Result(folder)
    origin = {"horizon": horizon_of(short), "digest": short.digest}
    write_facts(copy / RUN, {**RunFolder(copy).read_run(), "extended_from": origin}, destination=folder)
    _move_up(copy.rename(folder / FINISHED))


def finish_swaps(folder: Path) -> None:
    """Replace runs by their extended versions if a process was killed while it did that.

    `folder` is a run, or a study that contains runs.
    """
    for longer in (folder / FINISHED, *folder.glob(f"*/{FINISHED}")):
        if longer.is_dir() and not longer.is_symlink():
            with alone(longer.parent):
                if longer.exists():  # Another command may have been moving its files.
                    _move_up(longer)

    for longer, place in displaced_runs(folder.resolve()):
        longer.rename(place)


def _move_up(longer: Path) -> None:
    """Replace the files of a run by those in its subfolder `longer`. After a kill, another call does the rest.

    While the files of both runs are mixed, the folder has no `run.json`, so it cannot be loaded as a run.
    """
    folder = longer.parent
    has_moved_nothing = (folder / RUN).exists() and (longer / RUN).exists()
    if has_moved_nothing:
        for name in REPLACED:
            old = folder / name
            if old.is_symlink() or (old.is_file() and not (longer / name).exists()):
                patiently(old.unlink)
        RunFolder(folder).remove_checkpoints()
        patiently((folder / RUN).unlink)

    for new in sorted(longer.iterdir(), key=lambda path: path.name == RUN):
        _move(new, folder / new.name, may_overwrite=new.name in REPLACED and new.is_file())
    longer.rmdir()


def _move(new: Path, old: Path, may_overwrite: bool = False) -> None:
    """Move a file or merge a folder. Hooks may write files, too, so other ones of the same name are set aside."""
    if new.is_dir() and not new.is_symlink():
        old.mkdir(exist_ok=True)
        for inner in list(new.iterdir()):
            _move(inner, old / inner.name)
        new.rmdir()
    elif old.is_file() and filecmp.cmp(old, new, shallow=False):
        new.unlink()  # The old file may be a hard link, by which the runs of a study share large tensors.
    else:
        if old.exists() and not may_overwrite:
            names = (old.with_stem(f"{old.stem}-earlier-{number}") for number in count(1))
            old.rename(next(name for name in names if not name.exists()))
        shutil.move(new, old)
