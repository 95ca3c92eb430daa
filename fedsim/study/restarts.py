"""Lets a job that was started again find the folder of each of its calls.

A call of `run` or `sweep` in a job marks its folder before it writes any results. After a restart, each call takes the
oldest mark that an earlier start of its job has left for the same scenario, and renews it. Equal calls thus get their
folders in their order, also if they are separate commands of a batch script.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from fedsim import __version__
from fedsim.components import user_code
from fedsim.errors import InputError
from fedsim.parallel.collectives import connected
from fedsim.privacy.ledger import FILE as LEDGER
from fedsim.results.folder import MARKS, RUN, RunFolder, from_json, to_json, write_whole
from fedsim.results.ownership import adopt, refuse_unsafe_folder, saved_scenario
from fedsim.results.result import STUDY, Result, load
from fedsim.results.versions import version_of
from fedsim.runtime.inputs import initial_weights, plain_values
from fedsim.study.earlier_versions import other_version
from fedsim.study.folder import refuse_unwritable, usable_folder
from fedsim.study.plan import say
from fedsim.study.rank_agreement import on_root
from fedsim.system.job import FIRST, Starts, has_slurm_requeued, is_requeued_by_slurm, own_starts, restarted_since
from fedsim.system.locks import remove_markers_of_earlier_starts

if TYPE_CHECKING:
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario

# The marks that this process has written. With `--requeued`, the labels of two starts may be equal.
_written: set[Path] = set()
# The marks in `runs` that a start has yet to take. Earlier starts add none, so a loop of calls searches only once.
_left: dict[tuple[Path, str, bool], list[Path]] = {}


@dataclass(frozen=True)
class _Mark:
    """The trace of one call in its folder.

    Attributes:
        starts: the job's latest start that has made the call.
        created: nanoseconds since 1970 at the first one.
        arguments: hash of the call's arguments, without the content of its files and objects.
        name: name of its scenario.
        source: for a sweep, the hash of its scenario as written.
        files: hash of the code of Flower apps, and of all files of a sweep. Other files are compared by `run.json`.
        objects: hash of the plain values in its Python objects.
        state: hash of the parts of its objects that may differ by chance, such as initial weights.
    """

    starts: Starts
    created: int
    arguments: str
    name: str
    source: str
    files: str
    objects: str
    state: str

    def has_scenario_of(self, other: _Mark) -> bool:
        return (self.source, self.files, self.objects) == (other.source, other.files, other.objects)


class Earlier(NamedTuple):
    """The folder for a repeated call, whether it has results, and whether these outrank the scenario's file."""

    folder: Path
    has_begun: bool
    outranks_file: bool = False


def remove_own_markers(root: Path) -> None:
    """Free the runs that an earlier start of this job has left in use on a disk without locks. All ranks call this."""
    starts = _starts_of_job()
    on_root(lambda: remove_markers_of_earlier_starts(root, starts))


def _starts_of_job() -> Starts:
    """Return the starts of all ranks, which call this together. Each torchrun only counts the failures that it saw."""
    of_ranks = connected().gather_objects(own_starts())
    return {name: start for starts in reversed(of_ranks) for name, start in starts.items()}


class Call:
    """One call of `run` or `sweep`. All ranks create it, and call its public methods together.

    Args:
        scenario: the call's file or dictionary.
        changes: its other arguments that describe the scenario.
        folder: the folder that it names.
        is_requeued: whether the user says that it is a repetition. Another job may then have begun the named folder.
        trust: whether a copied folder may run custom code.
    """

    def __init__(
        self, scenario: Any, changes: Any, folder: str | Path | None, is_requeued: bool = False, trust: bool = False
    ) -> None:
        self._has_file = isinstance(scenario, str | os.PathLike)
        self._folder = Path(folder) if folder else None
        self._is_requeued = is_requeued
        self._trust = trust
        self._arguments = _hash([scenario, changes]) if own_starts() else ""
        self._created = time.time_ns()
        self._trial: Result | None = None

    @cached_property
    def _starts(self) -> Starts:
        """The job's starts. Ranks only wait for each other here once the scenario has set the timeout."""
        return _starts_of_job()

    def repeats(self, trial: Result) -> None:
        """Identify the call by a stored trial, whose scenario may need objects or code that cannot be loaded."""
        self._trial = trial

    def earlier(self, study: Study | None) -> Earlier | None:
        """Return the folder that an earlier start has left for this call. Without a `study`, its file is invalid now.

        Raises:
            InputError: the scenario has changed, and the folder was named or is private.
        """
        if study is None and not has_slurm_requeued():
            return None  # The file may only be invalid on this host, so the other ranks do not come here.
        starts = self._starts
        if self._is_requeued and not (self._folder or starts):
            raise InputError("this job was requeued, but has no --folder and no name. Add --folder, or set FEDSIM_JOB")
        has_sign = self._is_requeued or any(start != FIRST for start in starts.values())
        return on_root(lambda: self._take_earlier(study)) if has_sign else None

    def mark(self, root: Path, study: Study) -> None:
        """Mark a folder in which this call starts. Only sweeps share their folder with other calls."""

        def write() -> None:
            if not study.is_sweep:
                for file in root.glob(MARKS):
                    file.unlink(missing_ok=True)
            if self._starts:
                self._write(root, self._new_mark(study))

        on_root(write)

    def _new_mark(self, study: Study) -> _Mark:
        runs = (*study.tuning, *study.runs)
        with_objects = {run.parent_variant or run.variant: run for run in runs if run.objects}.values()
        objects = _hash([plain_values(run) for run in with_objects])
        apps = [run.app_code() for run in runs]
        if study.is_sweep:
            source = _hash_of_source(study.source)
            files = _hash([apps, [run.resume_fingerprints() for run in runs]])
            # A sweep only reuses runs whose objects had the same content.
            state = [run.key() for run in with_objects]
        else:
            source = ""
            files = _hash(apps)
            state = [initial_weights(run) for run in with_objects]
        return _Mark(self._starts, self._created, self._arguments, study.name, source, files, objects, _hash(state))

    def _write(self, root: Path, mark: _Mark) -> None:
        root.mkdir(parents=True, exist_ok=True)
        file = root / MARKS.replace("*", str(mark.created))
        write_whole(file, json.dumps(asdict(mark)))
        _written.add(file.resolve())

    def _own_marks(self) -> list[tuple[Path, _Mark]]:
        """Return the folders and marks of this job's earlier starts, by age. Those of equal arguments come first."""
        search = Path.cwd(), repr(self._starts), self._is_requeued
        files = self._folder.glob(MARKS) if self._folder else _left.get(search, Path("runs").glob(f"*/{MARKS}"))
        own = {}
        for file, mark in _marks(files):
            is_declared = self._is_requeued and mark.starts.keys() & self._starts.keys()
            if restarted_since(mark.starts, self._starts) or (is_declared and file.resolve() not in _written):
                own[file] = mark
        if not self._folder:
            _left[search] = list(own)
        marks = [(file.parent, mark) for file, mark in own.items()]
        return sorted(marks, key=lambda item: (item[1].arguments != self._arguments, item[1].created))

    def _take_earlier(self, study: Study | None) -> Earlier | None:
        marks = self._own_marks()
        if study and (earlier := self._take_same_scenario(study, marks)):
            return earlier

        changed = [(root, mark) for root, mark in marks if mark.arguments == self._arguments and _has_begun(root)]
        for root, mark in changed:
            # The user may edit the file for another job, while this one waits in the queue.
            is_back_in_slurm = is_requeued_by_slurm(mark.starts, self._starts)
            # Another call may have replaced the scenario of a sweep.
            has_own_scenario = mark.source == _hash_of_source(load(root).facts.get("source"))
            has_same_objects = study is None or mark.objects == self._new_mark(study).objects
            if is_back_in_slurm and self._has_file and has_own_scenario and has_same_objects:
                return self._continue(root, mark, study=None)
        if study is None:
            return None
        if self._folder:
            return self._take_named_folder(self._folder, study, is_changed=bool(changed))
        if any(run.privacy for run in study.runs):
            private = [(root, mark) for root, mark in marks if _has_begun(root) and any(root.rglob(LEDGER))]
            # The arguments may have changed, too, as with a random seed.
            for root, mark in private:
                if (root, mark) in changed or not _has_ended(root):
                    _refuse_new_budget(root, "the scenario has")
            if private:  # This is no error, since a script may skip the calls that it has finished.
                root, _ = private[0]
                say("warning", f"this job has spent a privacy budget in {root}. This call differs, and spends another")
        if not changed:
            return None
        root, _ = changed[0]
        say("note", f"the scenario has changed since this job started {root}, so it gets a new folder")
        return Earlier(usable_folder(None, study.name), has_begun=False)

    def _take_same_scenario(self, study: Study, marks: Sequence[tuple[Path, _Mark]]) -> Earlier | None:
        new = self._new_mark(study)
        for root, mark in marks:
            if mark.name != new.name or not mark.has_scenario_of(new):
                continue
            if not _has_begun(root):
                if mark.arguments == new.arguments:
                    self._created = mark.created
                    remove_markers_of_earlier_starts(root, self._starts)
                    return Earlier(root, has_begun=False)
            elif study.is_sweep or self._has_runs_of(root, study):
                if mark.state != new.state and study.is_sweep:
                    _refuse_new_budget(root, "the objects have")
                    say("warning", f"{root}: the objects have changed since this job started, so all runs are repeated")
                elif mark.state != new.state:
                    say("warning", f"{root} was started with other initial weights. Seed them with torch.manual_seed")
                return self._continue(root, mark, study)
        return None

    def _take_named_folder(self, root: Path, study: Study, is_changed: bool) -> Earlier | None:
        """Continue a folder that has no fitting mark, if the user has asked for this."""
        if not is_changed:
            if not (self._is_requeued and _has_begun(root)):
                return None
            if self._trust:
                adopt(root)
            mark = self._new_mark(study)
            if study.is_sweep:
                # A sweep adds to its folder, as in a first start. But it would repeat the runs of another version.
                results = load(root)
                is_same = mark.source == _hash_of_source(results.facts.get("source"))
                if isinstance(results, Result) or not (is_same and other_version(results)):
                    return None
                return self._continue(root, mark, study)._replace(outranks_file=True)
            fits_marks = all(mark.has_scenario_of(other) for _, other in _marks(root.glob(MARKS)))
            if fits_marks and self._has_runs_of(root, study):
                return self._continue(root, mark, study)
        raise InputError(
            f"{root}: this folder was started with another scenario, or its files have changed. Choose another folder,"
            " or use `fedsim resume` to continue it as it was started"
        )

    def _has_runs_of(self, root: Path, study: Study) -> bool:
        """Return whether a folder has the runs of a study without a sweep, and no others."""
        results = load(root)
        if self._trial is not None:
            return results.facts.get("scenario_digest") == self._trial.facts["scenario_digest"]
        if "sweep" in results.facts or len(results.runs) != len(study.runs):
            return False
        return all(map(_is_run_of, results.runs, study.runs))

    def _continue(self, root: Path, mark: _Mark, study: Study | None) -> Earlier:
        """Take over a folder, and say so. Without a `study`, the scenario's file no longer describes it."""
        if self._trust:
            adopt(root)
        refuse_unsafe_folder(root, plays=not (study and study.is_sweep))
        refuse_unwritable(root)
        if self._starts:
            self._write(root, replace(mark, starts={**mark.starts, **self._starts}))
        say("note", _note_on_continuation(root, study))
        return Earlier(root, has_begun=True, outranks_file=study is None)


def _marks(files: Iterable[Path]) -> Iterator[tuple[Path, _Mark]]:
    for file in sorted(files):
        with suppress(OSError, ValueError, TypeError):  # The file may be that of another user.
            yield file, _Mark(**json.loads(file.read_text(encoding="utf-8")))


def _has_begun(root: Path) -> bool:
    """Return whether a folder has a run or a study. Complete the first files of a run that was killed at its start."""
    RunFolder(root).finish_pending()
    return (root / RUN).exists() or (root / STUDY).exists()


def _has_ended(root: Path) -> bool:
    results = load(root)
    return bool(results.runs) and all(run.ending.is_final for run in results.runs)


def _is_run_of(stored: Result, run: Scenario) -> bool:
    facts = stored.facts
    now = from_json(to_json(run.resume_fingerprints()))
    if facts.get("variant") != run.variant or stored.settings.get("keep") != run.keep:
        return False
    # Only a run that has started knows these files. Those of other nodes may be on other hosts.
    node_files = {name: hashed for name, hashed in facts.get("node_files", {}).items() if (run.base / name).exists()}
    if user_code.changed(facts.get("loaded", {}) | node_files, run.base):
        return False
    if all(facts.get(name) == now.get(name) for name in (*now, "cluster", "modules")):
        return True
    if version_of(facts) == __version__ or facts.get("objects"):
        return False
    # An earlier version has recorded fewer defaults, which this one adds when it reads the stored scenario.
    has_same_files = all(now["files"].get(name) == hashed for name, hashed in facts.get("files", {}).items())
    return has_same_files and saved_scenario(stored).resume_fingerprints() == run.resume_fingerprints()


def _refuse_new_budget(root: Path, subject: str) -> None:
    if any(root.rglob(LEDGER)):
        raise InputError(
            f"{root}: {subject} changed since this job started, and new runs would use the privacy budget again."
            " Undo the change, and seed all random objects. For a further budget, name another folder"
        )


def _note_on_continuation(root: Path, study: Study | None) -> str:
    results = load(root)
    if results.status == "finished":
        note = f"this job was restarted, and {root} has already finished"
    elif not isinstance(results, Result):
        note = f"this job was restarted, and continues the unfinished runs of {root}"
    elif RunFolder(root).checkpoints():
        note = f"this job was restarted, and continues {root} from its last checkpoint"
    else:
        note = f"this job was restarted, and repeats {root} from its start, since it has no checkpoint"
    if study is None:
        return f"{note}. The scenario has changed, but a requeued job keeps the one that it started with"
    if not study.is_sweep and any(map(_has_other_options, results.runs, study.runs)):
        note += ". It keeps the sections engine and checkpoint that it started with"
    if results.status != "finished" and any(run.schedule["kind"] == "live" for run in study.runs):
        note += ". A live run cannot be resumed exactly, so its result differs from that of an uninterrupted one"
    return note


def _has_other_options(stored: Result, run: Scenario) -> bool:
    return any(stored.settings.get(name) != run.sections.get(name) for name in ("engine", "checkpoint"))


def _hash_of_source(source: Mapping[str, Any] | None) -> str:
    """Return a hash of the scenario of a sweep as it was written, or an empty text if there is none."""
    return _hash([source["source"], source["overrides"], source["short"]]) if source else ""


def _hash(value: Any) -> str:
    return hashlib.sha256(repr(_without_objects(value)).encode()).hexdigest()


def _without_objects(value: Any) -> Any:
    """Return plain data, with the name of its class in place of each Python object."""
    if isinstance(value, Mapping):
        return [[str(key), _without_objects(value[key])] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [_without_objects(inner) for inner in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, np.generic):
        return str(value)
    return value if isinstance(value, str | int | float | None) else type(value).__name__
