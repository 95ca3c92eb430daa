"""Sweeps: a grid over every variant, of which only the cells that have not ended are simulated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.errors import InputError
from fedsim.parallel.collectives import compute_on_root, connected
from fedsim.parallel.machine import prepare as prepare_machine
from fedsim.results.comparison.curves import outcomes
from fedsim.results.folder import RUN
from fedsim.results.result import STUDY, StudyResult
from fedsim.scenario.load import Study, load_study
from fedsim.scenario.overrides import parsed
from fedsim.study.driver import numbered, run_study
from fedsim.study.folder import attach_folder_to_errors, refuse_unwritable
from fedsim.study.rank_agreement import refuse_disagreement

if TYPE_CHECKING:
    from fedsim.runtime.play import Progress


def sweep(
    scenario: str | PathLike[str] | Mapping[str, Any],
    *,
    overrides: Sequence[str] | dict[str, Any] = (),
    short: bool = False,
    folder: str | Path | None = None,
    cell: int | None = None,
    progress: Progress | None = None,
) -> StudyResult:
    """Run all cells of a scenario's `sweep`. With `select`, then run the selected cells on the reporting seeds.

    Without a `sweep` section, variants and seeds are the cells. A later call with more of them only runs the new ones.

    Args:
        scenario: as for `run`.
        overrides: as for `run`. They can also contain axes, such as `{"sweep.algorithm.eta": [0.1, 1]}`.
        short: as for `run`.
        folder: folder for the results (default `runs/NAME`). Results of earlier calls in it are reused.
        cell: run only the cell with this number (see `numbered`).
        progress: function that is called with ("cells", ended, all, {"failed": ...}) after every cell.

    Raises:
        InputError: the input is invalid, and nothing was run.
    """
    prepare_machine()
    study = load_study(scenario, overrides=overrides, short=short)
    if len(study.runs) > 1 and not study.is_sweep:
        study = load_study(scenario, overrides={**parsed(overrides), "sweep": {}}, short=short)
    refuse_disagreement((*study.tuning, *study.runs), connected())
    if not study.is_sweep:
        raise InputError(
            "there is nothing to sweep. Give KEY=a,b,c or a sweep section in the scenario, or use `fedsim run`"
        )
    return run_sweep(study, folder, progress, cell)


def run_sweep(
    study: Study,
    folder: str | Path | None,
    progress: Progress | None = None,
    cell: int | None = None,
) -> StudyResult:
    """Simulate the cells of a study that have not ended; see `sweep`."""
    objects = dict.fromkeys(name for run in (*study.tuning, *study.runs) for name in run.objects)
    if objects:
        raise InputError(
            f"sweep: the cells run in separate processes, which cannot receive the Python objects for"
            f" {', '.join(objects)}. Use sections that refer to files (kind: file.py:Class for a class, data: {{kind:"
            " npz, file: ...} for arrays, file: ... for a graph), or variants"
        )
    last = max(end for _, end in numbered(study).values())
    if cell is not None and not 0 <= cell <= last:
        raise InputError(f"--cell {cell}: there are cells 0 to {last}")
    root = Path(folder or Path("runs") / study.name)
    compute_on_root(lambda: _refuse_unusable(root), connected())
    with attach_folder_to_errors(root, own=not folder):
        return run_study(study, root, progress, cell=cell)


def continue_sweep(source: Mapping[str, Any], root: Path, progress: Progress | None) -> StudyResult:
    """Continue an interrupted sweep from the `source` in its `study.json`."""
    study = load_study(**source)
    refuse_disagreement((*study.tuning, *study.runs), connected())
    return run_sweep(study, root, progress=progress)


def counts(study: StudyResult) -> str:
    """Return one line: how many cells there are and how they ended."""
    cells = study.cells
    return f"{len(cells)} cells: {outcomes(cells)}"


def cell_facts(study: StudyResult, number: int) -> dict[str, Any]:
    """Return the status and the facts of one cell."""
    run = study.cells[number]
    facts = {key: run.facts.get(key) for key in ("variant", "of", "cell", "seed", "error", "digest")}
    return {"number": number, "folder": str(run.folder), "status": run.outcome, **facts}


def cell_line(study: StudyResult, number: int) -> str:
    """Return the same as one line."""
    facts = cell_facts(study, number)
    error = f": {facts['error']}" if facts["error"] else ""
    return (
        f"cell {number} ({facts['variant']}, seed {facts['seed']}) {facts['status']}{error}\nresults  {facts['folder']}"
    )


def _refuse_unusable(root: Path) -> dict[str, Any]:
    """Check that a folder is writable, and contains no results except for an earlier sweep, which is continued."""
    if (root / RUN).exists() or ((root / STUDY).exists() and "sweep" not in StudyResult(root).facts):
        raise InputError(
            f"{root}: this folder contains results that are not a sweep. Choose another folder, or remove it"
        )
    refuse_unwritable(root)
    return {}
