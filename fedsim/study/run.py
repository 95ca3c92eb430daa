"""Runs a scenario: a single run, or a study with one folder for each variant and seed."""

from __future__ import annotations

import multiprocessing
import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.api.algorithm import Algorithm
from fedsim.api.problem import Problem, ProblemSpec
from fedsim.components import user_code
from fedsim.errors import InputError, shell_word
from fedsim.parallel.collectives import connected
from fedsim.parallel.machine import free_cores
from fedsim.parallel.machine import prepare as prepare_machine
from fedsim.results.comparison.choices import stated_question
from fedsim.results.folder import RUN, SCENARIO, RunFolder
from fedsim.results.ownership import (
    adopt,
    guarded,
    is_own,
    named_by_user,
    objects_needed_again,
    refuse_objects,
    refuse_unsafe_folder,
)
from fedsim.results.result import STUDY, Result, StudyResult, load
from fedsim.runtime.play import Progress
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.overrides import as_plain_data, parse_overrides
from fedsim.scenario.shipped import located
from fedsim.study.driver import end_study, final_row_reporter, run_study, simulate
from fedsim.study.extend import extend_run, finish_swaps, longer_scenario
from fedsim.study.folder import attach_folder_to_errors, readable_everywhere, refuse_unwritable, usable_folder
from fedsim.study.loading import study_of
from fedsim.study.pending import has_ended, read_pending_run
from fedsim.study.plan import announce
from fedsim.study.rank_agreement import on_root, refuse_disagreement
from fedsim.study.retime import try_retime
from fedsim.study.single_run import run_one
from fedsim.study.sweep import continue_sweep, run_sweep
from fedsim.system.threads import using_threads

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario
    from fedsim.topology.topology import Topology

MOST_THREADS = 8  # further threads would mostly wait for the interpreter


@user_code.pinning()
def run(
    scenario: str | PathLike[str] | Mapping[str, Any] | Study | None = None,
    *,
    overrides: Sequence[str] | dict[str, Any] = (),
    short: bool = False,
    folder: str | Path | None = None,
    topology: Topology | Any | None = None,
    problem: Problem | ProblemSpec | dict[str, Any] | None = None,
    algorithm: Algorithm | dict[str, Any] | None = None,
    progress: Progress | None = None,
    **sections: Any,
) -> Result | StudyResult:
    """Run a scenario, and return its results.

    Args:
        scenario: a scenario file, or a dictionary of sections, which may be Python objects. It can also be a folder of
            finished runs, together with overrides. If these only change the cluster, fedsim computes the new times
            without repeating the runs.
        overrides: texts such as `"algorithm.gamma=0.1"`, or a dictionary of dotted keys.
        short: whether to run the short version that the scenario defines under `short`.
        folder: folder for the results, which must not contain other results. The default is `runs/NAME`, with a number
            if it exists.
        topology: a section as a dictionary, a topology object, or a networkx graph.
        problem: a section as a dictionary, or a problem object.
        algorithm: a section as a dictionary, or an algorithm object.
        progress: function that is called with (run, now, horizon, last metrics) after every observation.
        sections: further sections, such as `schedule={"horizon": 50}`. They override those of a file.

    Raises:
        InputError: the input is invalid, and nothing was run.
        Diverged: a value is not finite any more. The results so far are in the folder `error.folder`.
    """
    prepare_machine()
    connected()  # This connects the processes of a job, if there are several.
    named_sections = {"topology": topology, "problem": problem, "algorithm": algorithm}
    sections |= {name: value for name, value in named_sections.items() if value is not None}
    if isinstance(scenario, str | PathLike):
        scenario = located(scenario)
    if isinstance(scenario, Path) and scenario.is_dir():  # This is a folder of finished runs.
        changes = {**sections, **parse_overrides(overrides)}
        with _restricting_custom_code(scenario, changes):
            study, earlier = _changed_study_and_old_runs(scenario, changes, short)
            return _run(study, folder, progress, earlier)
    return _run(study_of(scenario, sections, overrides, short), folder, progress, earlier={})


def _restricting_custom_code(folder: str | Path, changes: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Return a context that limits which custom code may run during work on a folder of results.

    If the user has created the folder, there is no limit. If it was copied from elsewhere, only the code that the user
    names in the overrides `changes` may run.
    """

    def read_ownership_and_bases() -> dict[str, Any]:
        results = load(folder)
        is_users_own = is_own(results)
        # A run's base is the folder in which relative file names, such as those in `changes`, are looked up.
        bases = {str(run.base) for run in results.runs} if changes else set()
        return {"is_own": is_users_own, "bases": sorted(bases)}

    origin = on_root(read_ownership_and_bases)
    allowed_code = [code for base in origin["bases"] for code in named_by_user(changes, Path(base))]
    return guarded(folder, allowed_code, is_trusted=origin["is_own"])


def _run(
    study: Study, folder: str | Path | None, progress: Progress | None, earlier: Mapping[str, Result]
) -> Result | StudyResult:
    """Run a loaded study. `earlier` has finished runs from which it may take the results."""
    transport = connected()
    refuse_disagreement((*study.tuning, *study.runs), transport)
    _refuse_missing_ranks(study, transport.size)
    if study.is_sweep:
        return run_sweep(study, folder, progress)
    root = _folder_for_results(study, folder)
    is_chosen_by_fedsim = not folder
    with attach_folder_to_errors(root, removes_if_rejected=is_chosen_by_fedsim), using_threads(_n_usable_threads()):
        if len(study.runs) > 1:
            return run_study(study, root, progress, earlier=earlier)
        return _run_single(study, root, progress, earlier)


def _folder_for_results(study: Study, requested_folder: str | Path | None) -> Path:
    """Return the folder for a study's results, which rank 0 checks, or chooses if the user has requested none."""
    # A single run that was killed before its start leaves only its `scenario.yaml`. If that file has this text, the
    # folder still counts as unused.
    single_scenario_yaml = study.runs[0].to_yaml() if len(study.runs) == 1 else None
    return Path(on_root(lambda: str(usable_folder(requested_folder, study.name, single_scenario_yaml))))


def _run_single(study: Study, root: Path, progress: Progress | None, earlier: Mapping[str, Result]) -> Result:
    """Simulate a study's only run. If an earlier run differs only in its cluster, just compute the new times."""
    announce(study, prints_plan=False)
    scenario = next(iter(study.runs))
    if scenario.folder in earlier and (result := try_retime(scenario, earlier[scenario.folder], root)):
        return result
    return run_one(scenario, root, progress=progress)


def _n_usable_threads() -> int:
    """Return the number of threads that a run outside of a sweep may use.

    It is 1 if the cores may be in use: by other workers, by other ranks, or by torch's own threads, to which the user
    gives them with `FEDSIM_THREADS`.
    """
    is_child_process = multiprocessing.parent_process() is not None
    is_side_thread = threading.current_thread() is not threading.main_thread()
    is_worker = is_child_process or is_side_thread
    if is_worker or connected().size > 1 or "FEDSIM_THREADS" in os.environ:
        return 1
    openmp_limit = _openmp_thread_limit()
    return max(1, min(free_cores(), MOST_THREADS, openmp_limit))


def _openmp_thread_limit() -> int:
    """Return the number of threads that `OMP_NUM_THREADS` allows, or `MOST_THREADS` if it gives no number."""
    # The variable may list a number for each level of nesting, such as "4,2". The first is the outermost.
    limit = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    return int(limit) if limit.isdigit() else MOST_THREADS


def _refuse_missing_ranks(study: Study, size: int) -> None:
    """Raise an error if `engine.slow`, which slows down single ranks, names one that a job of this `size` lacks.

    Only new runs are checked, because a run may be resumed with fewer processes.
    """
    for scenario in (*study.tuning, *study.runs):
        with scenario.origin.with_source_location("engine", "slow"):
            for rank in scenario.engine.get("slow") or {}:
                if not 0 <= int(rank) < size:
                    raise InputError(
                        f"engine.slow: there is no rank {rank} in a job of {size} processes, which "
                        "are numbered from 0. Start more processes, or remove it"
                    )


def _changed_study_and_old_runs(
    folder: Path, overrides: dict[str, Any], short: bool
) -> tuple[Study, dict[str, Result]]:
    """Apply overrides to the runs of a result folder. Return them as a new study, and the old runs by folder name.

    `short` is the option `--short`, and is passed on to `load_study`.

    Raises:
        InputError: there are no overrides, the folder is not trusted, or its tuning has not ended. Also if an override
            adds seeds or a sweep, or if the runs need a script's Python objects, which folders do not store.
    """
    if not overrides:
        raise InputError(
            f"{folder}: this folder contains results. To compute them for another cluster, add a "
            "setting such as cluster.file=phones; to continue, use `fedsim resume`"
        )
    # With `plays`, the check also covers the custom code that a simulation of these runs would execute.
    refuse_unsafe_folder(folder, plays=True)
    results = load(folder)
    if not results.runs:
        command = f"fedsim resume {shell_word(folder)}"
        raise InputError(f"{folder}: the tuning has not selected any cells yet. Continue with `{command}`")
    runs = tuple(_changed_scenario(result, overrides, short, folder) for result in results.runs)
    # The new study keeps the section `report` and the compared metric, so that its figures match the old ones.
    reported = results.facts.get("reported") or ""  # the keys of that section as one text, such as "topology.n"
    study = Study(runs[0].name, runs, runs[0].claim, reported=reported, question=_question_of(results))
    return study, {result.folder.name: result for result in results.runs}


def _changed_scenario(result: Result, overrides: dict[str, Any], short: bool, root: Path) -> Scenario:
    """Return the scenario of a finished run, with the overrides applied.

    It keeps its variant, its folder name, its labels in reports, and the metric that it was tuned on. `root` is the
    folder that an error names.
    """
    facts = result.facts
    refuse_objects(result.folder, facts)
    changed = load_study(result.folder / SCENARIO, overrides=overrides, short=short, base=result.base)
    if len(changed.runs) != 1 or changed.is_sweep:
        raise InputError(f"{root}: finished runs cannot get new seeds or sweeps. Run the original scenario with them")
    return replace(
        changed.runs[0],
        variant=facts["variant"],
        reported_as=facts.get("reported_as", {}),
        tuned_on=facts.get("tuned_on", ""),
        folder=result.folder.name,
    )


def _question_of(results: Result | StudyResult) -> dict[str, Any]:
    """Return the question by which finished results compare methods, such as the lowest loss, or {} without one."""
    # `study.json` stores the question under "select" if the study was tuned, and otherwise under "question".
    stored = results.facts.get("select") or results.facts.get("question") or {}
    question = {key: stored[key] for key in ("metric", "best", "at", "to", "cost") if key in stored}
    # The stored metric may be the one for tuning, such as `validation_accuracy`, while reports show `test_accuracy`.
    if reported_metric := _metric_in_reports(results):
        question["metric"] = reported_metric
    return question


def _metric_in_reports(results: Result | StudyResult) -> str | None:
    """Return the metric by which the reports of these results compare methods, or None if they have no question."""
    question = stated_question([results])  # This function takes a list of studies.
    return question.metric if question else None


@user_code.pinning()
def resume(
    folder: str | Path,
    progress: Progress | None = None,
    trust: bool = False,
    *,
    overrides: Sequence[str] | dict[str, Any] = (),
    topology: Topology | Any | None = None,
    problem: Problem | ProblemSpec | None = None,
    algorithm: Algorithm | dict[str, Any] | None = None,
    variants: Mapping[str, Mapping[str, Any]] | None = None,
) -> Result | StudyResult:
    """Resume a run, or the unfinished runs of a study, from the last checkpoint.

    The result is identical bit for bit to that of an uninterrupted run.

    Args:
        folder: the folder of the run or study.
        progress: as for `run`.
        trust: whether to run custom code even if the folder was copied or belongs to another user.
        overrides: a larger `schedule.horizon`, which extends finished runs. The result is that of runs that had this
            horizon from the start.
        topology: the object that was passed to `run`, if any. Folders do not contain Python objects.
        problem: the same for the problem.
        algorithm: the same for the algorithm.
        variants: the objects of each variant, such as `{"ring": {"topology": ...}}`.

    Raises:
        InputError: the folder contains no run, or the scenario, its objects, custom code or data files have changed, so
            that the result would differ from that of an uninterrupted run.
    """
    prepare_machine()
    on_root(lambda: _repair_and_check_folder(folder, trust))
    common_objects = {"topology": topology, "problem": problem, "algorithm": algorithm}
    common_objects = as_plain_data({name: value for name, value in common_objects.items() if value is not None})
    variant_objects = as_plain_data(variants or {})
    changes = parse_overrides(overrides)
    with _restricting_custom_code(folder, changes):
        return _resume(Path(folder), changes, common_objects, variant_objects, progress)


def _resume(
    root: Path,
    changes: dict[str, Any],
    common_objects: dict[str, Any],
    variant_objects: dict[str, Any],
    progress: Progress | None,
) -> Result | StudyResult:
    """Resume a folder: extend its runs if there are `changes`, or else continue its sweep or its unfinished runs."""
    with (
        attach_folder_to_errors(root, removes_if_rejected=False),  # Exceptions get `root` as their attribute `folder`.
        readable_everywhere(root, connected()) as readable,  # `root`, or a temporary copy if this rank cannot see it
    ):
        saved = _load_saved_runs(root, readable, changes, common_objects, variant_objects)
        if changes:
            return saved.extend(changes, progress)  # This reads further files from `readable`.
        if saved.is_single_run and saved.results.status == "finished":
            return Result(root)
        arguments_to_load_sweep = saved.sweep_source()  # None if the folder is no sweep
        pending_runs = [] if arguments_to_load_sweep else saved.pending()
    # Everything has been read from `readable`, so the simulation does not need the temporary copy.
    if arguments_to_load_sweep:
        return continue_sweep(arguments_to_load_sweep, root, progress)
    return _continue_runs(pending_runs, root, progress, saved.is_single_run)


def _load_saved_runs(
    root: Path,
    readable: Path,
    changes: dict[str, Any],
    common_objects: dict[str, Any],
    variant_objects: dict[str, Any],
) -> _SavedRuns:
    """Read the runs of the folder `root` from `readable`, which is the folder itself or a copy.

    Folders store no Python objects, so the script passes them again: `common_objects` for all variants, and
    `variant_objects` for single ones. `changes` are the overrides that extend the horizon.
    """
    results = load(readable)
    _check_sweep_can_resume(results, changes)
    is_unfinished = any(run.status != "finished" for run in results.runs)
    will_simulate = bool(changes) or is_unfinished
    has_passed_objects = bool(common_objects or variant_objects)
    if will_simulate or has_passed_objects:
        objects_by_variant = objects_needed_again(results, common_objects, variant_objects)
    else:
        objects_by_variant = {}  # Nothing needs the objects, so it is no error if they are missing.
    return _SavedRuns(results, root, readable, objects_by_variant)


def _continue_runs(
    waiting: list[tuple[Scenario, Path]], root: Path, progress: Progress | None, is_single_run: bool
) -> Result | StudyResult:
    """Continue a single run, or the waiting runs of a study, from their last checkpoints."""
    refuse_disagreement([scenario for scenario, _ in waiting], connected())
    with attach_folder_to_errors(root, removes_if_rejected=False), using_threads(_n_usable_threads()):
        if is_single_run:
            scenario, folder = waiting[0]
            return run_one(scenario, folder, progress=progress, again=True)
        errors = simulate(waiting, ended=final_row_reporter(progress), progress=progress)
        return end_study(root, errors)


@dataclass(frozen=True)
class _SavedRuns:
    """The runs of a folder that is resumed.

    Attributes:
        results: the runs, as they were read from `readable`.
        root: the real folder.
        readable: the real folder, or this rank's copy of its descriptions.
        objects: the Python objects of each variant.
    """

    results: Result | StudyResult
    root: Path
    readable: Path
    objects: Mapping[Any, Any]

    @property
    def is_single_run(self) -> bool:
        return isinstance(self.results, Result)

    def _objects_of(self, run: Result) -> Mapping[str, Any]:
        return self.objects[run.facts.get("variant")]

    def extend(self, changes: Mapping[str, Any], progress: Progress | None) -> Result | StudyResult:
        """Extend the finished runs to the horizon in `changes`. All runs are checked before the first one starts."""
        runs = self.results.runs
        longer = [longer_scenario(run, self._objects_of(run), changes) for run in runs]
        for scenario, run in zip(longer, runs, strict=True):
            if scenario is None:  # The run already has this horizon.
                continue
            named_scenario, folder = self._with_real_folder(scenario, run)
            extend_run(named_scenario, folder, progress)
        return Result(self.root) if self.is_single_run else end_study(self.root, errors=())

    def sweep_source(self) -> dict[str, Any] | None:
        """Return the arguments with which a sweep is loaded again, or None if this is no sweep."""
        if isinstance(self.results, Result) or "source" not in self.results.facts:
            return None
        saved_arguments = self.results.facts["source"]
        # The base is the folder to which the scenario's file names are relative.
        return saved_arguments | {"base": str(self.results.cells[0].base)}

    def pending(self) -> list[tuple[Scenario, Path]]:
        """Return the scenario and the real folder of each run to continue. A single run counts even if it has ended."""
        runs = [run for run in self.results.runs if self.is_single_run or not has_ended(run.folder)]
        scenarios = [read_pending_run(run.folder, self._objects_of(run)) for run in runs]
        return [self._with_real_folder(scenario, run) for scenario, run in zip(scenarios, runs, strict=True)]

    def _with_real_folder(self, scenario: Scenario, run: Result) -> tuple[Scenario, Path]:
        """Return the scenario of `run`, and its folder under `root`, since `run` may have been read from a copy.

        In a study, the scenario also gets the folder's name, which identifies the run.
        """
        if isinstance(self.results, StudyResult):
            scenario = replace(scenario, folder=run.folder.name)
        return scenario, self.root / run.folder.relative_to(self.readable)


def _check_sweep_can_resume(results: Result | StudyResult, changes: Mapping[str, Any]) -> None:
    """Raise an error if the results are a sweep that `resume` cannot continue.

    A sweep cannot get a longer horizon (`changes`). Nor can it be resumed if a script has passed Python objects, such
    as a problem, since the folder does not store them.
    """
    if isinstance(results, Result) or "sweep" not in results.facts:
        return
    if changes:
        raise InputError(
            f"{results.folder}: the runs of a sweep cannot be extended, since the best cell depends on the horizon."
            " Repeat the sweep with the new value"
        )
    if any(run.facts.get("objects") for run in results.cells):
        raise InputError(
            f"{results.folder}: this sweep has Python objects, which the folder does not contain. To continue it,"
            " repeat its call of fedsim.sweep with this folder"
        )


def _is_half_created_study(root: Path) -> bool:
    """Return whether a folder has a scenario or folders of runs, but lacks the `study.json` that is written last."""
    if (root / STUDY).exists():
        return False
    return (root / SCENARIO).exists() or any(root.glob(f"*/{RUN}"))


def _repair_and_check_folder(folder: str | Path, trust: bool) -> None:
    """Prepare a folder for `resume`, and raise an error if it cannot be written to or is unsafe to run.

    With `trust`, a copied folder is adopted as the user's own.
    """
    _repair_after_kill(folder)
    results = load(folder)  # This raises an error if the folder is neither a run nor a study.
    refuse_unwritable(results.folder)
    if trust:
        adopt(folder)
    else:
        # With `plays`, the check also covers the custom code that a simulation of these runs would execute.
        refuse_unsafe_folder(folder, plays=True)


def _repair_after_kill(folder: str | Path) -> None:
    """Complete the changes to a folder that a killed process has left half done, or raise an error if that fails."""
    root = Path(folder)
    finish_swaps(root)  # The process may have been replacing a run by its extension to a longer horizon.
    is_single_run = (root / RUN).exists()
    if is_single_run:
        # The process may have been creating the run's files. Completing them needs write access.
        refuse_unwritable(root)
        RunFolder(root).finish_pending()
    elif _is_half_created_study(root):
        raise InputError(
            f"{folder}: this study was interrupted before its first run started. Repeat its command with this folder"
        )
