"""Hands the open searches of a study to an executor, and follows them. The worker's side is in `in_worker.py`."""

from __future__ import annotations

import shutil
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.results.inputs import Accepted
from fedsim.results.models import allow_rebuilding
from fedsim.results.result import TUNING
from fedsim.study.execution.executors import Work, is_settled_and_unlocked
from fedsim.study.execution.pending import allow_further_attempt, is_settled
from fedsim.study.plan import say
from fedsim.study.retime import group_ignoring_cluster
from fedsim.study.searches.in_worker import RETURNED, Assignment, Report, SharedStudy, missing_runs
from fedsim.study.searches.scheduler import Search, Searches, in_lockstep
from fedsim.system.locks import holding

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario


@contextmanager
def handed_over(searches: Searches, accepted: Accepted) -> Iterator[Work]:
    """Yield the work of the open searches. After this context, their tasks start no further run."""
    # The first cells make the study readable and resumable while its tasks wait in the queue.
    searches.create(first_runs := next(in_lockstep(searches.open), ()))
    for run in first_runs:
        allow_further_attempt(searches.root / TUNING / run.folder)
    temporary = searches.root / TUNING / f".tasks-{uuid.uuid4().hex[:8]}"
    try:
        yield _SearchWork(searches, temporary, accepted)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _sharing_runs(searches: Sequence[Search]) -> list[list[Search]]:
    """Group the searches that differ only in their cluster. In lockstep, one of them serves the others."""
    _, followers = group_ignoring_cluster([search.examples[0] for search in searches])
    representative_of = dict(followers)
    groups: dict[Scenario, list[Search]] = {}
    for search in searches:
        first_run = search.examples[0]
        groups.setdefault(representative_of.get(first_run, first_run), []).append(search)
    return [*groups.values()]


class _SearchWork(Work):
    """Work that starts with a temporary folder for each search. If a task returns one, its runs take its place."""

    def __init__(self, searches: Searches, temporary: Path, accepted: Accepted) -> None:
        study = searches.study
        super().__init__(until=None, on_ended=searches.progress)
        self.has_script_objects = any(run.needs_script for run in study.tuning)
        self._searches = searches
        self._folder = searches.root / TUNING
        self._carried: dict[Path, list[Search]] = {}
        # The further batches of each returned search, with the folders of its current one.
        self._returned: dict[Iterator[dict[Path, Scenario]], set[Path]] = {}
        self._listed = searches.trials
        self._reported = set(self._listed) - {name for search in searches.open for name in search.trials}

        shared = SharedStudy(study.source, searches.root.resolve(), searches.trial_list.refuse_changed_files, accepted)
        for number, group in enumerate(_sharing_runs([search for search in searches.open if not search.outcome])):
            place = temporary / str(number)
            place.mkdir(parents=True)
            trials = [search.trials for search in group]
            Report(trials, current=trials[0]).write(place)
            self._carried[place] = group
            self.waiting[place] = Assignment(shared, {search.key: search.tuning for search in group})

    def runs_of(self, folder: Path) -> list[Path]:
        if folder not in self._carried:
            return [folder]
        current = [self._folder / name for name in Report.read(folder).current]
        return [run for run in current if not is_settled(run)] or current[-1:]

    def recover(self, folder: Path) -> bool:
        if folder not in self._carried:
            return super().recover(folder)
        with holding(folder) as is_free:
            for run in self.runs_of(folder) if is_free else ():
                super().recover(run)
        return is_free

    def update(self) -> None:
        """Read the reports of the tasks, continue the returned searches, and tell the user which runs have ended."""
        for place, group in [*self._carried.items()]:
            is_returned = (place / RETURNED).exists()
            report = Report.read(place)
            for search, trials in zip(group, report.trials, strict=True):
                search.trials = trials
            if report.outcomes:
                for search, outcome in zip(group, report.outcomes, strict=True):
                    search.end(outcome)
            elif is_returned:
                if reason := (place / RETURNED).read_text(encoding="utf-8"):
                    say("note", f"a task could not continue its search ({reason}), so each run gets a separate task")
                self._returned[missing_runs(group, self._folder, self._searches.create, report)] = set()
            else:
                continue
            del self._carried[place], self.waiting[place]

        for folder in [folder for folder in self.waiting if folder not in self._carried]:
            if is_settled_and_unlocked(folder, until=None):
                del self.waiting[folder]
        for batches, current in [*self._returned.items()]:
            if current.isdisjoint(self.waiting):
                runs = next(batches, {})
                self.add(runs)
                self._returned[batches] = set(runs)
                if not runs:
                    del self._returned[batches]
        self._report_trials()

    def _report_trials(self) -> None:
        trials = self._searches.trials
        if trials != self._listed:
            self._searches.create()
            self._listed = trials
        for name in trials:
            if name not in self._reported and is_settled(self._folder / name):
                self._reported.add(name)
                allow_rebuilding(self._folder / name)
                self.on_ended(self._folder / name)
