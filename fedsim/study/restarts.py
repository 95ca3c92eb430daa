"""Lets a job that was started again find the folder of each of its calls.

A call of `run` or `sweep` in a job marks its folder before it writes any results. After a restart, each call takes the
oldest mark that an earlier start of its job has left for the same content, and renews it. Equal calls thus get their
folders in their order, also if they are separate commands of a batch script.

Evidence is what fedsim reads itself: settings, files, records and the graph. It must be equal. The hash of other Python
objects may differ by chance, so it only keeps a call from a finished result, and from a folder that it has not named.
"""

from __future__ import annotations

import os
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fedsim.errors import InputError, few
from fedsim.parallel.collectives import connected
from fedsim.results.folder import MARKS, RunFolder
from fedsim.results.ownership import adopt, refuse_unsafe_folder
from fedsim.results.result import Result, StudyResult, load
from fedsim.scenario.content import WEIGHTS
from fedsim.study.earlier_versions import other_version
from fedsim.study.folder import refuse_unwritable, usable_folder
from fedsim.study.marks import KEPT_SECTIONS, Mark, Marked, changes_of_runs, differing, hash_without_objects, read_marks
from fedsim.study.plan import say
from fedsim.study.rank_agreement import on_root
from fedsim.system import processes
from fedsim.system.job import FIRST, Starts, has_slurm_requeued, is_requeued_by_slurm, own_starts, restarted_since
from fedsim.system.locks import remove_markers_of_earlier_starts

if TYPE_CHECKING:
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario

# The marks that this process has written. With `--requeued`, the labels of two starts may be equal.
_written: set[Path] = set()
# The marks in `runs` that a start has yet to take. Earlier starts add none, so a loop of calls searches only once.
_left: dict[tuple[Path, str, bool], list[Marked]] = {}


class Earlier(NamedTuple):
    """The folder for a repeated call.

    Attributes:
        has_begun: whether it has results.
        outranks_file: whether these outrank the scenario's file.
        changed_objects: the objects whose hashes differ from those of its first start.
        needs_equal_objects: whether it has ended, and only its runs can show that they had other objects.
    """

    folder: Path
    has_begun: bool
    outranks_file: bool = False
    changed_objects: tuple[str, ...] = ()
    needs_equal_objects: bool = False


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
        self._arguments = hash_without_objects([scenario, changes]) if own_starts() else ""
        self._trial: Result | None = None
        self._mark: Mark | None = None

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
        if not has_sign:
            return None
        if study is not None:
            self._new_mark(study)  # This needs all ranks.
        return on_root(lambda: self._take_earlier(study))

    def mark(self, root: Path, study: Study) -> None:
        """Mark a folder in which this call starts. Only sweeps share their folder with other calls."""

        def write() -> None:
            if not study.is_sweep:
                for file in root.glob(MARKS):
                    file.unlink(missing_ok=True)
            if mark:
                _write(root, mark)

        mark = self._new_mark(study) if self._starts else None
        on_root(write)

    def _new_mark(self, study: Study) -> Mark:
        self._mark = self._mark or Mark.of(study, self._starts, self._arguments)
        return self._mark

    def _own_marks(self) -> list[Marked]:
        """Return the marks of this job's earlier starts that no call has taken, by age."""

        def is_own(marked: Marked) -> bool:
            mark = marked.mark
            is_declared = self._is_requeued and bool(mark.starts.keys() & self._starts.keys())
            is_earlier = is_declared and mark.file_in(marked.root).resolve() not in _written
            return is_earlier or bool(restarted_since(mark.starts, self._starts))

        if self._folder:
            return [*filter(is_own, read_marks(self._folder.glob(MARKS)))]
        search = Path.cwd(), repr(self._starts), self._is_requeued
        if search not in _left:
            _left[search] = [*filter(is_own, read_marks(Path("runs").glob(f"*/{MARKS}")))]
        return [marked for marked in _left[search] if not marked.is_taken]

    def _take_earlier(self, study: Study | None) -> Earlier | None:
        marks = self._own_marks()
        if study is None:
            return self._overrule_file(marks, None)
        new = self._new_mark(study)
        repeated = [marked for marked in marks if marked.mark.arguments == new.arguments]
        if self._is_requeued and self._folder and (named := Marked(self._folder, new)).has_begun:
            if not study.is_sweep:  # Any job may have started the run, or none.
                unmarked = Marked(named.root, replace(new, version="", script=None))
                marks = repeated = read_marks(named.root.glob(MARKS)) or [unmarked]
            elif named.has_own_source and other_version(StudyResult(named.root)):
                # A sweep adds to its folder, as in a first start. But it would repeat the runs of another version.
                return self._continue(named, study)._replace(outranks_file=True)
        if earlier := self._take_same(marks, study) or self._overrule_file(marks, new):
            return earlier

        changed = next((marked for marked in repeated if marked.has_begun), None)
        if changed and self._folder:
            advice = "use `fedsim resume` to continue it as it was started"
            if changed.has_ended:
                advice = f"read its result with fedsim.load({str(changed.root)!r})"
            raise InputError(
                f"{changed.root}: this folder was started with another scenario, which differs in"
                f" {self._changes(changed, study)}. Choose another folder, or {advice}"
            )
        if not self._folder and any(run.privacy for run in study.runs):
            private = [marked for marked in marks if marked.is_private]
            for marked in private:
                # The arguments may have changed, too, as with a random seed.
                if marked.mark.arguments == new.arguments or not marked.has_ended:
                    _refuse_new_budget(marked.root, self._changes(marked, study), self._advice(marked, study))
            if private:  # This is no error, since a script may skip the calls that it has finished.
                root = private[0].root
                say("warning", f"this job has spent a privacy budget in {root}. This call differs, and spends another")
        if not changed:
            return None
        note = f"this call differs from {changed.root} in {self._changes(changed, study)}, so it gets a new folder"
        say("note", ". ".join(filter(None, (note, self._advice(changed, study)))))
        return Earlier(usable_folder(None, study.name), has_begun=False)

    def _take_same(self, marks: list[Marked], study: Study) -> Earlier | None:
        """Take the first folder with the same content. Equal weights go first, and then equal arguments."""
        new = self._new_mark(study)
        same = [marked for marked in marks if self._has_same_evidence(marked.mark, new)]
        same = [marked for marked in same if self._may_continue(marked, new)]
        same.sort(key=lambda marked: (marked.mark.tolerated != new.tolerated, marked.mark.arguments != new.arguments))
        for marked in same:
            root, mark = marked.root, marked.mark
            if not marked.has_begun:
                if mark.arguments == new.arguments and marked.is_free():
                    marked.is_taken = True
                    self._mark = replace(new, created=mark.created)
                    remove_markers_of_earlier_starts(root, self._starts)
                    return Earlier(root, has_begun=False)
                continue
            others = differing(mark.tolerated, new.tolerated) if mark.script is not None or study.is_sweep else []
            is_other_result = others and not (study.is_sweep or self._folder) and marked.has_ended
            if is_other_result or self._changes_in_folder(root, study) or not (self._folder or marked.is_free()):
                continue
            if others and study.is_sweep:
                if marked.is_private:
                    _refuse_new_budget(root, few(others))
                say("warning", f"{root}: the objects have changed ({few(others)}), so all runs are repeated")
                marked.mark = replace(mark, tolerated=new.tolerated)
            elif others:
                say("warning", f"{root} was started with other initial weights. Seed them with torch.manual_seed")
                if not (marked.has_ended or RunFolder(root).checkpoints()):  # Runs may start from the new ones.
                    marked.mark = replace(mark, tolerated={WEIGHTS: "mixed"})
            return self._continue(marked, study)
        return None

    def _may_continue(self, marked: Marked, new: Mark) -> bool:
        """Return whether the hashes of the objects allow this call to take a folder."""
        mark = marked.mark
        if (mark.script or {}) == new.script:
            return True
        if not self._folder or mark.script is None:
            return bool(self._folder)
        if not (marked.has_begun and marked.has_ended):
            return True
        # The result already says that it has mixed these objects with others.
        return mark.latest_script == new.script and any("changed_inputs" in run.facts for run in load(marked.root).runs)

    def _advice(self, marked: Marked, study: Study) -> str:
        """Say how to take a folder if only its objects differ or are unknown. Otherwise, return an empty text."""
        mark = marked.mark
        is_open = not study.is_sweep and (mark.script is None or not marked.has_ended)
        if (
            is_open
            and self._has_same_evidence(mark, self._new_mark(study))
            and not self._changes_in_folder(marked.root, study)
        ):
            return f"To continue it with these objects, name its folder: folder={str(marked.root)!r}"
        return ""

    def _has_same_evidence(self, mark: Mark, new: Mark) -> bool:
        """Compare two marks without reading a folder."""
        if mark.version == new.version:
            return (mark.source, mark.settings, mark.inputs) == (new.source, new.settings, new.inputs)
        # Another version has other defaults, so only the folder tells.
        return mark.source == new.source and bool(self._folder or mark.arguments == new.arguments)

    def _overrule_file(self, marks: list[Marked], new: Mark | None) -> Earlier | None:
        """Continue a folder whose scenario's file the user has edited for another job, while this one was queued."""
        if not (self._has_file and (self._is_requeued or processes.is_command_line)):
            return None
        for marked in marks:
            mark = marked.mark
            if mark.arguments != self._arguments or not is_requeued_by_slurm(mark.starts, self._starts):
                continue
            if new:
                is_edited = (mark.source, mark.settings) != (new.source, new.settings)
                has_same_files = all(new.inputs.get(name, hashed) == hashed for name, hashed in mark.inputs.items())
                if not (is_edited and has_same_files and (mark.script or {}) == new.script):
                    continue
            is_wanted = marked.has_begun and (self._is_requeued or not marked.has_ended)
            if is_wanted and marked.has_own_source and marked.is_free():
                return self._continue(marked, study=None)
        return None

    def _changes(self, marked: Marked, study: Study) -> str:
        """Name the parts in which this call differs from an earlier one."""
        mark, new = marked.mark, self._new_mark(study)
        parts = [] if mark.script is None else differing(mark.script, new.script or {})
        if mark.version == new.version:
            parts += differing({**mark.settings, **mark.inputs}, {**new.settings, **new.inputs})
        parts = parts or self._changes_in_folder(marked.root, study)
        if mark.script is None:
            return few(parts) or "the version of fedsim"
        return few([*dict.fromkeys(parts)] or differing(mark.tolerated, new.tolerated)) or "the keys of its sweep"

    def _changes_in_folder(self, root: Path, study: Study) -> list[str]:
        if self._trial is not None:
            is_same = load(root).facts.get("scenario_digest") == self._trial.facts["scenario_digest"]
            return [] if is_same else ["its trial"]
        return [] if study.is_sweep else changes_of_runs(root, study)

    def _continue(self, marked: Marked, study: Study | None) -> Earlier:
        """Take over a folder, and say so. Without a `study`, the scenario's file no longer describes it."""
        root, mark = marked.root, marked.mark
        if self._trust:
            adopt(root)
        refuse_unsafe_folder(root, plays=not (study and study.is_sweep))
        refuse_unwritable(root)
        marked.is_taken = True
        script = self._new_mark(study).script if study else None
        changed = differing(mark.script, script) if mark.script and script else []
        if changed:
            mark = replace(mark, latest_script=script)
        if self._starts:
            _write(root, replace(mark, starts={**mark.starts, **self._starts}))
        say("note", _note_on_continuation(root, study))

        contents = [item for run in study.runs for item in run.contents()] if study and not study.is_sweep else []
        if mark.script is None:
            unknown = [name.partition(".")[0] for name, _ in contents]
        else:
            unknown = [f"{name} ({few(part.unread)})" for name, part in contents if part.unread]
        if unknown:
            say("note", f"these parts cannot be compared, and count as unchanged: {few(dict.fromkeys(unknown))}")
        needs_equal_objects = mark.script is None and marked.has_ended
        return Earlier(root, True, study is None, tuple(changed), needs_equal_objects)


def _write(root: Path, mark: Mark) -> None:
    mark.write(root)
    _written.add(mark.file_in(root).resolve())


def _refuse_new_budget(root: Path, changes: str, advice: str = "") -> None:
    advice = advice or "Undo the change, and seed all random objects. For a further budget, name another folder"
    raise InputError(
        f"{root}: this job has started a private run that differs in {changes}, and new runs would use the privacy"
        f" budget again. {advice}"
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
    return any(stored.settings.get(name) != run.sections.get(name) for name in KEPT_SECTIONS)
