"""Notices files that have changed since an earlier sweep in the same folder, or during a search."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.components import user_code
from fedsim.errors import Unavailable, few
from fedsim.results.folder import RUN, RunFolder
from fedsim.results.result import STUDY, StudyResult
from fedsim.study.pending import reset_run
from fedsim.study.plan import say

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario


def reset_outdated_runs(runs: Sequence[Scenario], root: Path) -> None:
    """Reset the runs whose files have changed since an earlier sweep in this folder, and say which files.

    A folder's name has a hash of the files that the scenario names or imports, so changing those just leads to a new
    folder. Files that custom code loads in other ways are not in this hash. If they change, the old results are
    removed. Call this before the folders are written.
    """
    runs = [run for run in runs if run.named_files or run.modules or run.needs_script]
    if not runs or not (root / STUDY).exists():
        return
    current_folders = {run.folder for run in runs}
    # A run that gets a new folder replaces an old run. The old one's file hashes show which files have changed.
    replaced = [run.facts for run in StudyResult(root).runs if run.folder.name not in current_folders]
    earlier_facts = {(facts["variant"], facts["seed"]): facts for facts in replaced}
    changed_files_by_run = []
    for run in runs:
        facts_of_replaced_run = earlier_facts.get((run.variant, run.seed), {})
        changed_files_by_run.append(_reset_if_outdated(run, root / run.folder, facts_of_replaced_run))
    n_repeated = sum(1 for files in changed_files_by_run if files)
    if n_repeated > 0:
        names = few(dict.fromkeys(name for files in changed_files_by_run for name in files))
        say("repeat", f"{names} changed since the last sweep in this folder, so {n_repeated} runs are repeated")


def _reset_if_outdated(run: Scenario, folder: Path, earlier_facts: Mapping[str, Any]) -> Sequence[str]:
    """Return the changed files that make a run repeat, and remove its outdated results.

    A run with a new folder has no results yet. Its files are compared with the hashes in `earlier_facts`, the
    `run.json` of the run that it replaces.

    A run with an existing folder has the same named files, since their hash is in the folder's name. Only files that
    the user's code has loaded dynamically can differ.
    """
    has_new_folder = not (folder / RUN).exists()
    if has_new_folder:
        return _changed_since(earlier_facts, run)
    loaded = RunFolder(folder).read_run().get("loaded", {})
    files = user_code.changed(loaded, run.base)
    if files:
        reset_run(run, folder)
    return files


def _changed_since(facts: Mapping[str, Any], run: Scenario) -> list[str]:
    """Return the files and modules whose hash differs from that in the facts of an earlier run."""
    if not facts:
        return []
    fingerprints = run.resume_fingerprints()
    changed = []
    for kind in ("files", "modules"):
        new_hashes = fingerprints.get(kind, {})
        for name, old_hash in facts.get(kind, {}).items():
            if name in new_hashes and new_hashes[name] != old_hash:
                changed.append(name)
    return changed


def file_guard(runs: Sequence[Scenario]) -> Callable[[], None]:
    """Return a function that raises `Unavailable` if a file of these runs has changed since this call.

    A search reads its scenario for every generation, and would otherwise compare cells on different data.
    """
    paths = {path for run in runs for path in run.files().values()}
    hashes = {str(path.absolute()): user_code.hash_of(path) for path in paths}

    def check() -> None:
        if files := user_code.changed(hashes, Path()):
            raise Unavailable(f"{few(files)}: changed or missing since the search started. Repeat the command")

    return check
