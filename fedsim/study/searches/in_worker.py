"""A search as the task of an executor: the worker proposes its cells and simulates their runs, one after another.

The command gives each such task a temporary folder, whose lock keeps other workers away. The worker reports there how
far it is. All results are in the folders of the runs, so the next worker finds the cells of a lost one again.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.results.folder import read_facts, write_facts
from fedsim.results.inputs import Accepted
from fedsim.results.result import TUNING
from fedsim.results.saved_scenarios import load_again
from fedsim.scenario.load import Study
from fedsim.study.execution.pending import PAUSE_SECONDS, State, allow_further_attempt, is_settled
from fedsim.study.outdated import set_aside_outdated
from fedsim.study.retime import without_retimed
from fedsim.study.searches.scheduler import Search, in_lockstep
from fedsim.study.study_files import add_trials
from fedsim.system.compilation import COMPILATION
from fedsim.system.locks import holding

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.tunings import Tuning
    from fedsim.study.searches.open_search import Batch

LONG_CELL_SECONDS = 60.0  # From then on, the seeds of a cell are worth separate tasks.
REPORT = "report.json"
RETURNED = "returned"  # This file gives a search back to the command. It may contain the reason.


@dataclass
class SharedStudy:
    """What all searches of a study have in common. A worker loads the study once."""

    source: Mapping[str, Any]
    root: Path
    refuse_changed_files: Callable[[], None]
    accepted: Accepted = False

    @cached_property
    def study(self) -> Study:
        return load_again(self.source)


@dataclass(frozen=True)
class Assignment:
    """The searches of one task, by their keys. Several ones differ only in their cluster, and share their runs."""

    shared: SharedStudy
    tunings: Mapping[str, Tuning]


@dataclass
class Report:
    """How far a task is.

    Attributes:
        trials: the names of the runs of each of its searches.
        current: the names of the runs that it needs next.
        outcomes: those of its searches, once all have ended.
    """

    trials: list[list[str]]
    current: list[str] = field(default_factory=list)
    outcomes: list[dict[str, Any]] = field(default_factory=list)

    @classmethod
    def read(cls, place: Path) -> Report:
        facts = read_facts(place / REPORT, ())
        return cls(facts["trials"], facts["current"], facts["outcomes"])

    def write(self, place: Path) -> None:
        write_facts(place / REPORT, asdict(self))


def missing_runs(
    searches: Sequence[Search], folder: Path, create: Callable[[Batch], None], earlier: Report
) -> Iterator[dict[Path, Scenario]]:
    """Take searches from their start to their end, and yield the runs without a result for the caller to simulate.

    A failed run gets one further attempt in each command. Those in the `earlier` report have had it.
    """
    seen = {name for names in earlier.trials for name in names}
    for batch in in_lockstep(searches):
        create(batch)
        for run in batch:
            if run.folder not in seen:
                allow_further_attempt(folder / run.folder)
        for runs in without_retimed([(run, folder / run.folder) for run in batch], on_retimed=lambda _folder: None):
            if missing := {path: run for run, path in runs if not is_settled(path)}:
                yield missing


def carry(place: Path, assignment: Assignment, simulate: Callable[[Path, Scenario], State | None]) -> None:
    """Continue the searches of the temporary folder `place`, unless another worker does.

    `simulate` returns the outcome of locking a run, or None if only the command may decide on a further attempt.
    """
    # The command removes the folder when it ends.
    with suppress(FileNotFoundError), holding(place) as is_held:
        if not is_held or Report.read(place).outcomes or _must_stop(place):
            return
        try:
            _carry(place, assignment, simulate)
        except Exception as error:
            # The command continues the search itself, and raises the error if the worker was not its cause.
            (place / RETURNED).write_text(f"{type(error).__name__}: {error}", encoding="utf-8")


def _carry(place: Path, assignment: Assignment, simulate: Callable[[Path, Scenario], State | None]) -> None:
    shared = assignment.shared
    folder = shared.root / TUNING
    searches = [Search(shared.study, tuning, folder) for tuning in assignment.tunings.values()]
    if [search.key for search in searches] != [*assignment.tunings]:
        raise RuntimeError("the worker has other code, files or libraries than the command")

    object_cache: dict[str, Any] = {}
    seeds_by_cell: dict[str | None, set[int]] = {}
    seconds_by_cell: defaultdict[str | None, float] = defaultdict(float)

    def create(batch: Batch) -> None:
        shared.refuse_changed_files()
        add_trials(batch, shared.root)
        set_aside_outdated([(run, folder / run.folder) for run in batch], object_cache, shared.accepted)
        for run in batch:
            seeds_by_cell.setdefault(run.variant, set()).add(run.seed)

    for runs in missing_runs(searches, folder, create, Report.read(place)):
        if _must_stop(place):
            return
        Report([search.trials for search in searches], [path.name for path in runs]).write(place)
        while runs:
            for path, run in [*runs.items()]:
                cell = run.variant
                left = LONG_CELL_SECONDS - seconds_by_cell[cell] if len(seeds_by_cell[cell]) > 1 else None
                if left is not None and left <= 0:
                    (place / RETURNED).touch()
                if _must_stop(place):
                    return
                with _returning_after(left, place) as elapsed:
                    state = simulate(path, run)
                seconds_by_cell[cell] += elapsed()
                if is_settled(path):
                    del runs[path]
                elif state is not State.HELD_BY_OTHER:
                    return
            if runs:
                time.sleep(PAUSE_SECONDS)
    Report([search.trials for search in searches], outcomes=[search.outcome for search in searches]).write(place)


def _must_stop(place: Path) -> bool:
    """Return whether the command has taken the search back, or has ended. Some executors cannot cancel a task."""
    return (place / RETURNED).exists() or not (place / REPORT).exists()


@contextmanager
def _returning_after(seconds: float | None, place: Path) -> Iterator[Callable[[], float]]:
    """Return the search if this context lasts so long, so that other seeds need not wait for the end of a long run.

    Yield a function for the seconds since its start. They exclude the compilation, which only happens once.
    """
    start = time.perf_counter() - COMPILATION.seconds
    has_ended = threading.Event()

    def elapsed() -> float:
        return time.perf_counter() - COMPILATION.seconds - start

    def watch(limit: float) -> None:
        while not has_ended.wait(limit - elapsed()):
            if elapsed() >= limit:
                with suppress(OSError):
                    (place / RETURNED).touch()
                return

    if seconds is not None:
        threading.Thread(target=watch, args=(seconds,), daemon=True).start()
    try:
        yield elapsed
    finally:
        has_ended.set()
