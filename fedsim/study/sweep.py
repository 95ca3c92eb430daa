"""Sweeps: a grid or a search over every variant, of which only the cells that have not ended are simulated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

from fedsim.components import user_code
from fedsim.components.trust import is_distrusting
from fedsim.errors import InputError
from fedsim.parallel.collectives import connected, watched_command
from fedsim.parallel.machine import prepare as prepare_machine
from fedsim.results.comparison.curves import outcome_summary
from fedsim.results.folder import RUN
from fedsim.results.inputs import Accepted, with_environment
from fedsim.results.ownership import guarded, is_own, named_by_user, refuse_unsafe_folder
from fedsim.results.result import STUDY, StudyResult, load, pinned
from fedsim.results.saved_scenarios import load_again, load_scenario
from fedsim.results.trials import TABLE, offsets_in
from fedsim.scenario.keywords import Sections
from fedsim.scenario.load import Study
from fedsim.scenario.overrides import parse_overrides
from fedsim.study.continuing.changes import remembering_changes
from fedsim.study.continuing.restarts import Call, remove_own_markers
from fedsim.study.execution.driver import numbered, run_study
from fedsim.study.execution.executors import Executor, Workers
from fedsim.study.folder import attach_folder_to_errors, refuse_unwritable
from fedsim.study.rank_agreement import on_root, refuse_disagreement
from fedsim.study.sweep_folders import default_folder, has_results_other_than_sweep, remember_task

if TYPE_CHECKING:
    from fedsim.runtime.play import Progress


@user_code.pinning()
@watched_command()
def sweep(
    scenario: str | PathLike[str] | Mapping[str, Any] | None = None,
    *,
    overrides: Sequence[str] | dict[str, Any] = (),
    short: bool = False,
    folder: str | Path | None = None,
    cell: int | None = None,
    progress: Progress | None = None,
    executor: Executor | None = None,
    jobs: int | None = None,
    accept_changes: Accepted = False,
    **sections: Unpack[Sections],
) -> StudyResult:
    """Run all cells of a scenario's `sweep`. With `select`, then run the selected cells on the reporting seeds.

    A cell is one combination of the swept values. The reporting seeds are those of the final results, after the tuning.
    A scenario without a `sweep` section is accepted, too, if it has several variants or seeds. If you add values,
    variants or seeds and repeat the call, only the new runs are simulated. By default, the tuning seeds follow the
    reported ones, so further seeds repeat the tuning. To keep it, list them, as in `select.seeds: [100]`.

    Args:
        scenario: as for `run`.
        overrides: as for `run`. They can also contain axes, such as `{"sweep.algorithm.eta": [0.1, 1]}`.
        short: as for `run`.
        folder: folder for the results. Results of earlier calls in it are reused. The default is `runs/NAME`, with a
            number if that has a sweep which differs in more than the values of its grid, seeds and added variants.
        cell: run only the cell with this number (see `numbered`).
        progress: function that is called after every cell, as `progress("cells", n_ended, n_cells, details)`. In
            `details`, "failed" is the number of failed runs, and "metric" names the compared metric. "best" maps each
            variant to its best cell so far and to this cell's value of the metric.
        executor: runs the cells, such as a `ProcessPoolExecutor`, a Dask `Client` or an executor of submitit. Its
            workers need the same fedsim, and access to the folder. By default, cells run in parallel on this machine,
            or, if the scenario has Python objects, in this process.
        jobs: the largest number of tasks that the executor gets at once. The runs are divided among these tasks. By
            default, there is one task for each run, but at most 100 with submitit.
        accept_changes: the names of values of a `file.py:name` in spite of which finished runs are reused, or True for
            all. These runs get a note. Edited files and other objects of a script always get new runs.
        sections: as for `run`, such as `problem=fedsim.Network(...)` or `sweep={"algorithm.eta": [0.1, 1]}`.

    Raises:
        InputError: the input is invalid, and nothing was run.
        RunError: some runs are missing because of their machines. Repeat the call to try these again.

    Example:
        >>> import fedsim
        >>> study = fedsim.sweep(
        ...     topology={"kind": "ring", "n": 4},
        ...     problem={"kind": "quadratic"},
        ...     algorithm={"kind": "nids"},
        ...     schedule={"horizon": 20},
        ...     sweep={"algorithm.eta": [0.01, 0.1, 0.4]},
        ...     select={"metric": "distance"},
        ... )
        >>> study.runs[0].settings["algorithm"]["eta"]
        0.1
    """
    prepare_machine()
    if jobs is not None and executor is None:
        raise InputError("jobs: this is the number of tasks on an executor. Without one, set FEDSIM_CORES")
    workers = None if executor is None else Workers(executor, jobs)
    call = Call(scenario, [sections, overrides, short], folder)
    run = partial(run_sweep, progress=progress, workers=workers, accepted=accept_changes)
    try:
        study = _load_as_sweep(scenario, sections, overrides, short)
    except InputError:
        if cell is None and (earlier := call.earlier(None)):
            return run(_stored_sweep(earlier.folder), earlier.folder)
        raise
    refuse_disagreement((*study.tuning, *study.runs), connected())
    if not study.is_sweep:
        raise InputError(
            "there is nothing to sweep. Give KEY=a,b,c or a sweep section in the scenario, or use `fedsim run`"
        )
    if cell is not None:  # The cells of an array job find their runs by their hashes.
        return run(study, folder, cell=cell)
    earlier = call.earlier(study)
    if earlier and earlier.outranks_file:
        study = _stored_sweep(earlier.folder)
    new_call = None if earlier and earlier.has_begun else call
    return run(study, earlier.folder if earlier else folder, call=new_call)


def _stored_sweep(root: Path) -> Study:
    return load_again(on_root(lambda: StudyResult(root).facts["source"]))


def _load_as_sweep(
    scenario: str | PathLike[str] | Mapping[str, Any] | None,
    sections: Mapping[str, Any],
    overrides: Sequence[str] | dict[str, Any],
    short: bool,
) -> Study:
    """Load a scenario with further `sections`. If it has several runs but no `sweep` section, add an empty one."""
    if scenario is None or isinstance(scenario, Mapping):
        scenario = {**(scenario or {}), **sections}
    elif sections:
        # The scenario is a file, so only overrides can change its sections.
        overrides = {**sections, **parse_overrides(overrides)}
    study = load_scenario(scenario, overrides=overrides, short=short)
    if len(study.runs) > 1 and not study.is_sweep:
        # An empty `sweep` section turns the variants and seeds into cells.
        return load_scenario(scenario, overrides={**parse_overrides(overrides), "sweep": {}}, short=short)
    return study


def run_sweep(
    study: Study,
    folder: str | Path | None,
    progress: Progress | None = None,
    cell: int | None = None,
    workers: Workers | None = None,
    call: Call | None = None,
    accepted: Accepted = False,
) -> StudyResult:
    """Simulate the cells of a study that have not ended, or only the cell with the number `cell`; see `sweep`.

    A `call` marks the folder, so that a restart of its job finds it.
    """
    if cell is not None:
        last_number = max(last for _first, last in numbered(study).values())
        if not 0 <= cell <= last_number:
            raise InputError(f"--cell {cell}: there are cells 0 to {last_number}")
        if workers:
            raise InputError(f"--cell {cell}: a single cell runs in this process. Remove --cell, or the executor")

    study_folder = Path(folder or on_root(lambda: default_folder(study.name, study.source)))
    on_root(lambda: _refuse_unusable(study_folder))  # Only the first process of a job checks the folder.
    with (
        _restricting_copied_code(study, study_folder),
        attach_folder_to_errors(study_folder, removes_if_rejected=not folder),
        remembering_changes((*study.tuning, *study.runs)),
    ):
        on_root(lambda: remember_task(study_folder, study.source))
        if call:
            call.mark(study_folder, study)
        remove_own_markers(study_folder)
        result = run_study(study, study_folder, progress, cell=cell, workers=workers, accepted=accepted)
        return pinned(result) if connected().rank == 0 or (study_folder / STUDY).exists() else result


def continue_sweep(source: Mapping[str, Any], root: Path, progress: Progress | None, accepted: Accepted) -> StudyResult:
    """Continue an interrupted sweep from the `source` in its `study.json`."""
    study = load_again(source)
    refuse_disagreement((*study.tuning, *study.runs), connected())
    return run_sweep(study, root, progress=progress, accepted=with_environment(accepted))


def _refuse_unusable(root: Path) -> None:
    """Check that a folder is writable, and contains no results except for an earlier sweep, which is continued."""
    if has_results_other_than_sweep(root):
        raise InputError(
            f"{root}: this folder contains results that are not a sweep. Choose another folder, or remove it"
        )
    refuse_unwritable(root)


def _restricting_copied_code(study: Study, folder: Path) -> AbstractContextManager[None]:
    """Return a context that limits the code that may be loaded from `folder` to the code that the study names.

    The limit only applies if `folder` has results that were copied from elsewhere, whose files could name any code.
    """
    runs = (*study.tuning, *study.runs)
    allowed_code = {code for run in runs for code in named_by_user(run.sections, run.base)}
    if runs:
        allowed_code.update(named_by_user(study.source, runs[0].base))

    def check_copies() -> bool:
        """Raise an error if copied results are unsafe. Return whether there are any that need the limit."""
        # The caller may have set a limit already: `resume` does so before it continues a copied sweep.
        if is_distrusting():
            return False
        copies = _copied_folders(folder)
        for copy in copies:
            # With `plays`, the check also covers the custom code that a simulation of these results would execute.
            refuse_unsafe_folder(copy, plays=True, allowed=allowed_code)
        return bool(copies)

    needs_limit = on_root(check_copies)  # The first process of a job decides for all processes.
    return guarded(folder, allowed_code, is_trusted=False) if needs_limit else nullcontext()


def _copied_folders(root: Path) -> list[Path]:
    """Return the folders of results in `root` that were copied from elsewhere, or that another user has created."""
    # A study counts as a whole. Without a `study.json`, each run below `root` counts separately.
    folders = [root]
    if not (root / STUDY).exists():
        trials = [table.parent / name for table in root.rglob(TABLE) for name in offsets_in(table.parent)]
        folders = [*(file.parent for file in root.rglob(RUN)), *trials]
    return [folder for folder in folders if not is_own(load(folder))]


def counts(study: StudyResult) -> str:
    """Return one line: how many runs there are, and how they ended."""
    cells = study.cells
    return f"{len(cells)} in all: {outcome_summary(cells)}"


def cell_facts(study: StudyResult, number: int) -> dict[str, Any]:
    """Return the status and the facts of one cell."""
    run = study.cells[number]
    facts = {key: run.facts.get(key) for key in ("variant", "of", "cell", "seed", "error", "digest")}
    return {"number": number, "folder": str(run.folder), "status": run.outcome, **facts}


def cell_line(study: StudyResult, number: int) -> str:
    """Return a line with the variant, seed and status of one cell, and a second line with its folder."""
    facts = cell_facts(study, number)
    error = f": {facts['error']}" if facts["error"] else ""
    return (
        f"cell {number} ({facts['variant']}, seed {facts['seed']}) {facts['status']}{error}\nsaved    {facts['folder']}"
    )
