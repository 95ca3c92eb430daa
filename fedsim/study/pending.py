"""The folder of one run of a study. It is created before the run starts, and locked while a command simulates the run.

Several commands may work on one study at the same time, also on several machines. Each command takes runs that have not
ended and are not locked. If a process is killed, the system releases its lock, and other commands can continue the run.
"""

from __future__ import annotations

import shutil
import time
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from enum import IntEnum
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import numpy as np

from fedsim.columns import has_reached
from fedsim.components import user_code
from fedsim.components.parse import read_yaml
from fedsim.errors import Diverged, InputError, Unavailable
from fedsim.parallel.collectives import connected
from fedsim.results.folder import RUN, SCENARIO, RunFolder, from_json, to_json
from fedsim.results.result import Result
from fedsim.study.outcomes import has_failed, is_of_machine, note_failure
from fedsim.system.locks import LOCK, MARKER, alone, holding

if TYPE_CHECKING:
    from fedsim.engine.rounds.stack import Siblings
    from fedsim.runtime.play import Progress
    from fedsim.scenario.scenario import Scenario

T = TypeVar("T")
# Seconds between two attempts if other commands have locked all remaining runs.
PAUSE = 0.5

Until = tuple[str, float]
"""A cost and its amount. A run pauses at the first observation that has reached it."""


class State(IntEnum):
    """State of a run when a command tries to lock it."""

    # This command has locked the run.
    FREE = 0
    ENDED = 1
    # Another command has locked it.
    HELD = 2


class Waiting(Generic[T]):
    """Runs that have not ended. If another command has locked a run, it is tried again after all others."""

    def __init__(self, runs: Iterable[T]) -> None:
        self._runs = OrderedDict.fromkeys(runs)
        self._held_in_a_row = 0

    def __len__(self) -> int:
        return len(self._runs)

    def __iter__(self) -> Iterator[T]:
        return iter(self._runs)

    def __contains__(self, run: T) -> bool:
        return run in self._runs

    def take(self, preferred: Iterable[T] = (), avoided: Container[T] = ()) -> T:
        """Return the next run, if possible a preferred one, or else one that is not avoided.

        If other commands have locked all remaining runs, pause first.
        """
        if self._held_in_a_row >= len(self._runs):
            time.sleep(PAUSE)
            self._held_in_a_row = 0
        # After a locked run, the order must be kept, so that all others are tried before the pause.
        candidates: Iterable[T] = self._runs
        if not self._held_in_a_row:
            not_avoided = (run for run in self._runs if run not in avoided)
            candidates = chain(preferred, not_avoided, self._runs)
        run = next(run for run in candidates if run in self._runs)
        del self._runs[run]
        return run

    def note(self, run: T, state: State) -> None:
        """Store the state of a run that was taken."""
        if state is State.HELD:
            self._runs[run] = None
            self._held_in_a_row += 1
        else:
            self._held_in_a_row = 0


def write_pending_run(scenario: Scenario, folder: Path) -> None:
    """Create the folder of a run before it is simulated, so that an interrupted study can be read and resumed."""
    RunFolder(folder).write_pending(scenario)


def read_run_of_study(folder: Path, objects: Mapping[str, Any] | None = None) -> Scenario:
    """Return the scenario of `read_pending_run`, named after its folder in the study.

    Raises:
        Unavailable: it cannot be read here, although it was valid when the folder was written.
    """
    try:
        return replace(read_pending_run(folder, objects), folder=folder.name)
    except InputError as error:
        raise Unavailable(str(error)) from error


def start_again(scenario: Scenario, folder: Path) -> None:
    """Remove the results of a run of a sweep, unless another command simulates it."""
    with holding(folder) as is_held:
        if not is_held:
            return
        # With its old facts, a run whose removal is interrupted is removed again by the next command.
        for file in folder.iterdir():
            if file.is_dir():
                shutil.rmtree(file)
            elif file.name not in (RUN, SCENARIO, LOCK, MARKER):
                file.unlink()
        write_pending_run(scenario, folder)


def _changed_part(mark: str, before: Any, now: Any) -> str:
    """Return the files, or the part of the scenario, in which a mark of a run differs from the recorded one."""
    if mark in ("files", "modules"):
        names = [name for name in {**before, **now} if before.get(name) != now.get(name)]
        if names:
            return ", ".join(names)
    part = "record section" if mark == "record" else "content"
    return f"{SCENARIO} (its {part})"


def read_pending_run(folder: Path, objects: Mapping[str, Any] | None = None) -> Scenario:
    """Return the scenario that `write_pending_run`, or a run, has written to a folder.

    Args:
        folder: folder of the run.
        objects: the Python objects that were passed to the run instead of sections.

    Raises:
        InputError: something that the run depends on has changed since.
    """
    from fedsim.scenario.load import load_study

    facts = RunFolder(folder).read_run()
    study = load_study(folder / SCENARIO, overrides=objects or {}, base=Result(folder).base)
    scenario = _with_recorded_identity(study.runs[0], facts)
    if changed := user_code.changed(facts.get("loaded", {}), scenario.base):
        raise _error_on_change(folder, ", ".join(changed))
    current_marks = from_json(to_json(scenario.marks()))
    if all(facts.get(name) == now for name, now in current_marks.items()):
        return replace(scenario, started_as=facts["scenario_digest"])
    return _as_of_earlier_version(scenario, folder, facts)


def _with_recorded_identity(scenario: Scenario, facts: Mapping[str, Any]) -> Scenario:
    """Return the scenario with its place in its study, which only the facts in `run.json` contain."""
    return replace(
        scenario,
        variant=facts["variant"],
        of=facts.get("of"),
        cell=facts.get("cell", {}),
        warnings=tuple(facts.get("warnings", ())),
        reported_as=facts.get("reported_as", {}),
        is_tuning=facts.get("is_tuning", False),
        tuned_on=facts.get("tuned_on", ""),
        # The default weights depend on all variants of the study. With a problem as object, the scenario lacks them.
        weights=facts.get("weights", scenario.weights),
    )


def _as_of_earlier_version(scenario: Scenario, folder: Path, facts: Mapping[str, Any]) -> Scenario:
    """Return the scenario of a run whose marks differ only because a later version has added defaults or marks.

    Raises:
        Unavailable: the run has really changed.
    """
    written, _ = read_yaml(folder / SCENARIO)
    sections = {name: written.get(name, section) for name, section in scenario.sections.items()}
    without_new_defaults = replace(scenario, sections=sections)
    if without_new_defaults.digest() != facts.get("scenario_digest"):
        _check_recorded_marks(scenario, _recorded_files(scenario, facts), folder, facts)
        return scenario
    _check_recorded_marks(without_new_defaults, _recorded_files(scenario, facts), folder, facts)
    return replace(scenario, started_as=without_new_defaults.digest())


def _check_recorded_marks(scenario: Scenario, files: set[str], folder: Path, facts: Mapping[str, Any]) -> None:
    """Raise an error if a mark that the run has recorded differs from the scenario's. Only these `files` count."""
    marks = from_json(to_json(scenario.marks()))
    marks["files"] = {name: hashed for name, hashed in marks["files"].items() if name in files}
    for name, now in marks.items():
        if name in facts and facts[name] != now:
            raise _error_on_change(folder, _changed_part(name, facts[name], now))


def _recorded_files(scenario: Scenario, facts: Mapping[str, Any]) -> set[str]:
    """Return the files that a run has recorded, and those that have been added to its folders of data since then.

    Released versions have not recorded all files, such as those in the home folder or in a folder of texts.
    """
    from fedsim.scenario.scenario import named_files

    recorded = set(facts.get("files", ()))
    patterns = {Path(name).with_stem("*") for name in recorded}
    named = named_files(scenario.sections, scenario.base)
    return recorded | {name for name in named if Path(name).with_stem("*") in patterns}


def _error_on_change(folder: Path, what: str) -> Unavailable:
    return Unavailable(
        f"{folder}: {what} changed since the run started, so the result would differ from an uninterrupted run."
        " Restore the old version, or start a new run"
    )


def has_ended(folder: Path, until: Until | None = None) -> bool:
    """Return whether a run has a final result or has reached `until`, so that simulating it would be useless.

    A killed process has no final result.
    """
    facts = RunFolder(folder).read_run()
    is_final = facts["status"] in ("finished", "pruned") or bool(facts.get("diverged") or facts.get("refused"))
    return is_final or _was_observed_at(folder, until)


def is_settled(folder: Path, until: Until | None = None) -> bool:
    """Return whether a run has ended, or has failed for a reason of its own. A later command tries such a run again."""
    return has_ended(folder, until) or has_failed(folder)


def _was_observed_at(folder: Path, until: Until | None) -> bool:
    """Return whether the last observation of a run has reached the budget `until`."""
    run = Result(folder)
    return (
        until is not None
        and "topology" in run.facts
        and has_reached(run.summary()["last"], run.facts["topology"]["n"], until)
    )


def prune(folder: Path, until: Until) -> None:
    """Mark a paused run as stopped by halving, and remove its checkpoints."""
    with alone(folder):
        files = RunFolder(folder)
        if not is_settled(folder):
            facts = files.read_run()
            files.write_run({**facts, "status": "pruned", "pruned_at": dict([until])})
            files.remove_checkpoints()


def reopen(folder: Path, until: Until | None) -> None:
    """Let a pruned run start again if it is needed up to `until` after all, because the search has other settings."""
    files = RunFolder(folder)
    facts = files.read_run()
    if facts["status"] == "pruned" and not _was_observed_at(folder, until):
        files.write_run({key: value for key, value in facts.items() if key != "pruned_at"} | {"status": "waiting"})


@contextmanager
def claim(folder: Path, until: Until | None = None) -> Iterator[State]:
    """Lock the folder of a run for this job, if it is free, and yield its state on all ranks."""
    transport = connected()
    with _locked(folder, until) if transport.rank == 0 else nullcontext(State.HELD) as state:
        yield State(int(transport.broadcast(np.array([state], np.uint8))[0]))


@contextmanager
def _locked(folder: Path, until: Until | None = None) -> Iterator[State]:
    """Lock the folder of a run in this context if possible, and yield the state of the run."""
    # The run borrows this lock (see `Journal`).
    with holding(folder, lends=True) as is_held:
        if is_held:
            yield State.ENDED if has_ended(folder, until) else State.FREE
        else:
            yield State.HELD


def simulate_folder(
    folder: Path,
    scenario: Scenario | None = None,
    shared: dict[str, Any] | None = None,
    progress: Progress | None = None,
    errors: list[Exception] | None = None,
    until: Until | None = None,
    objects: Mapping[str, Any] | None = None,
    siblings: Siblings | None = None,
) -> State:
    """Simulate or continue the run of a folder, unless it has ended or another command has locked it.

    An error is written to `run.json` (see `outcomes`), and appended to `errors`. This function only raises `Stopped`
    after a signal, and, in a job of several processes, errors that may have occurred on some of them only.

    Args:
        folder: folder of the run.
        scenario: scenario of the run (default: the one in the folder).
        shared: cache of the objects that are built from sections, for runs with equal sections.
        progress: called after every observation.
        errors: receives the error of a failed run, unless it diverged.
        until: the budget at which the run pauses.
        objects: without `scenario`, the Python objects of the run.
        siblings: the cells of a sweep with which the run may share its rounds.
    """
    from fedsim.study.single_run import run_one

    def attempt() -> Exception | None:
        caught = Exception if connected().size == 1 else (Diverged, InputError)
        try:
            run = scenario or read_run_of_study(folder, objects)
            run_one(run, folder, shared, progress, again=True, until=until, siblings=siblings)
        except caught as error:
            return error
        return None

    with claim(folder, until) as state:
        if state is not State.FREE:
            return state
        error = attempt()
        # An error in other code may be temporary, so the run gets a second attempt.
        if error and not isinstance(error, Diverged | InputError) and not is_of_machine(error):
            error = attempt()
        if error:
            _report_failure(error, folder, scenario, errors)
    return state


def _report_failure(error: Exception, folder: Path, scenario: Scenario | None, errors: list[Exception] | None) -> None:
    """Write the error of a run into its folder, and append it to `errors` unless the run has diverged."""
    # An input error that comes from changed files is no result of the scenario, so the run stays missing.
    if isinstance(error, InputError) and scenario and not _has_its_files(scenario, folder):
        error = Unavailable(str(error))
    if connected().rank == 0:
        with suppress(OSError):  # On a full disk, the run stays without a result.
            note_failure(folder, error)
    if errors is not None and not isinstance(error, Diverged):
        errors.append(error)


def _has_its_files(scenario: Scenario, folder: Path) -> bool:
    """Return whether the files of a scenario are still those with which its folder was written."""
    try:
        return connected().rank > 0 or scenario.marks()["files"] == RunFolder(folder).read_run()["files"]
    except Unavailable:
        return False
