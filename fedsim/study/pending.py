"""The folder of one run of a study. It is created before the run starts, and locked while a command simulates the run.

Several commands may work on one study at the same time, also on several machines. Each command takes runs that have not
ended and are not locked. If a process is killed, the system releases its lock, and other commands can continue the run.
"""

from __future__ import annotations

import os
import time
import traceback
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from enum import IntEnum
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import numpy as np

from fedsim.columns import has_reached
from fedsim.components.parse import read_yaml
from fedsim.errors import Diverged, FedsimError, InputError, Stopped
from fedsim.files import locked, opened
from fedsim.parallel.collectives import connected
from fedsim.results.folder import SCENARIO, RunFolder, from_json, to_json
from fedsim.results.journal import InUse
from fedsim.results.result import Result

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
        if self._held_in_a_row:
            wanted = ()
        else:
            wanted = chain(preferred, (run for run in self._runs if run not in avoided))
        run = next(run for run in chain(wanted, self._runs) if run in self._runs)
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
    """Return the scenario of `read_pending_run`, named after its folder in the study."""
    return replace(read_pending_run(folder, objects), folder=folder.name)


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
    scenario = load_study(folder / SCENARIO, overrides=objects or {}, base=Result(folder).base).runs[0]
    kept = {"of": facts.get("of"), "cell": facts.get("cell", {}), "warnings": tuple(facts.get("warnings", ()))}
    kept |= {"reported_as": facts.get("reported_as", {}), "is_tuning": facts.get("is_tuning", False)}
    kept["tuned_on"] = facts.get("tuned_on", "")
    # The default weights depend on all variants of the study. With a problem as object, the scenario lacks them.
    kept["weights"] = facts.get("weights", scenario.weights)
    scenario = replace(scenario, variant=facts["variant"], **kept)
    if all(facts.get(name) == now for name, now in from_json(to_json(scenario.marks())).items()):
        return replace(scenario, started_as=facts["scenario_digest"])
    # A later version may have added defaults, which the folder does not have.
    written = read_yaml(folder / SCENARIO)[0]
    as_written = replace(scenario, sections={name: written.get(name, own) for name, own in scenario.sections.items()})
    if as_written.digest() == facts.get("scenario_digest"):
        scenario = replace(scenario, started_as=as_written.digest())
    else:
        as_written = scenario
    for name, now in from_json(to_json(as_written.marks())).items():
        if facts.get(name, now) != now:
            old = facts[name]
            if name == "files":
                parts = [part for part in {**old, **now} if old.get(part) != now.get(part)]
            else:
                parts = []
            what = ", ".join(parts) or f"{SCENARIO} (its {'record section' if name == 'record' else 'content'})"
            raise InputError(
                f"{folder}: {what} changed since the run started, so the result would differ from an uninterrupted run."
                " Restore the old version, or start a new run"
            )
    return scenario


def has_ended(folder: Path, until: Until | None = None) -> bool:
    """Return whether a run has a final result or has reached `until`, so that simulating it would be useless.

    A killed process has no final result.
    """
    facts = RunFolder(folder).read_run()
    is_final = facts["status"] in ("finished", "pruned") or bool(facts.get("diverged") or facts.get("refused"))
    return is_final or _was_observed_at(folder, until)


def _was_observed_at(folder: Path, until: Until | None) -> bool:
    run = Result(folder)
    return (
        until is not None
        and "topology" in run.facts
        and has_reached(run.summary()["last"], run.facts["topology"]["n"], until)
    )


def prune(folder: Path, until: Until) -> None:
    """Mark a paused run as stopped by halving, and remove its checkpoints."""
    with _locked(folder) as state:
        files = RunFolder(folder)
        if state is State.FREE and (facts := files.read_run())["status"] != "failed":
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
    # Lock the scenario, because this file is never replaced. The run itself locks the folder (see `Journal`).
    with (folder / SCENARIO).open("rb") as file:
        if locked(file.fileno(), wait=False) and not _is_running(folder):
            yield State.ENDED if has_ended(folder, until) else State.FREE
        else:
            yield State.HELD


def _is_running(folder: Path) -> bool:
    """Return whether a process simulates the folder's run without a claim, such as `fedsim resume` of one cell."""
    file = opened(folder)
    try:
        return not locked(file, wait=False)
    finally:
        os.close(file)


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

    A failure is a result: the error is written to `run.json`, and appended to `errors`. This function only raises
    `Stopped` after a signal, and, in a job of several processes, errors that may have occurred on some of them only.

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

    if connected().size == 1:
        results = Exception
    else:
        results = (Diverged, InputError)
    with claim(folder, until) as state:
        if state is not State.FREE:
            return state
        try:
            scenario = scenario or read_run_of_study(folder, objects)
            run_one(scenario, folder, shared, progress, again=True, until=until, siblings=siblings)
        except Stopped:
            raise
        except InUse:
            return State.HELD
        except results as error:
            if connected().rank == 0:
                _note_failure(folder, error)
            if errors is not None and not isinstance(error, Diverged):
                errors.append(error)
    return state


def _note_failure(folder: Path, error: Exception) -> None:
    """Write why a run failed before it started, with a traceback if the error is not one of fedsim's."""
    files = RunFolder(folder)
    facts = files.read_run()
    if facts["status"] != "failed":
        facts |= {"status": "failed", "error": str(error), "refused": isinstance(error, InputError)}
    if not isinstance(error, FedsimError):
        facts |= {"error": f"{type(error).__name__}: {error}", "traceback": traceback.format_exception(error)}
    files.write_run(facts)
