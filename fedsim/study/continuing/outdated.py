"""Notices inputs that have changed since an earlier sweep in the same folder, or during a search.

The name of a run's folder has a hash of its settings, files and objects, so other ones get a new folder. What only the
built problem or the run shows is compared before the run is reused. An outdated run is moved aside.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.components import user_code
from fedsim.errors import InputError, Unavailable, few
from fedsim.results import trials
from fedsim.results.folder import RUN, SCENARIO, RunFolder, write_pending_trials
from fedsim.results.inputs import OF_OBJECTS, differing, in_words, kind_of, of_kind
from fedsim.results.models import allow_rebuilding, move_cached_module
from fedsim.results.result import STUDY, StudyResult, follow_move
from fedsim.runtime.build import prepare
from fedsim.runtime.inputs import OF_OTHER_RANKS, built_inputs
from fedsim.runtime.object_cache import trim
from fedsim.scenario.custom_code import code_in
from fedsim.study.continuing.changes import needs_problem
from fedsim.study.execution.pending import write_pending_run
from fedsim.study.plan import say
from fedsim.study.rank_agreement import on_root
from fedsim.system.locks import LOCK, MARKER, OWNER, holding

if TYPE_CHECKING:
    from fedsim.scenario.scenario import Scenario

ASIDE = "outdated-{}"


def set_aside_outdated(runs: Iterable[tuple[Scenario, Path]], cache: dict[str, Any]) -> None:
    """Move the results of those runs of a sweep aside whose inputs have changed. All ranks call this."""
    changes = []
    for run, folder in runs:
        if not (run.needs_script or run.modules or run.named_files or code_in({"problem": run.problem})):
            continue
        before, is_built = on_root(partial(_recorded, folder))
        parts = on_root(partial(_changed_modules, before, run.base))
        if is_built and not parts:
            trim(cache)
            try:
                now = built_inputs(prepare(run, cache))
            except InputError:  # The new run reports it.
                now = dict.fromkeys(["settings"])
            # The name of the folder covers the objects, and a script may repeat a sweep with another launcher.
            now.pop(OF_OTHER_RANKS, None)
            parts = [part for part in differing(before, now) if part in now and kind_of(part) not in OF_OBJECTS]
        if parts:
            on_root(partial(_set_aside, run, folder, before))
            changes.append(parts)
    _announce(changes, ". The earlier ones are kept in " + ASIDE.format("*"))


def _recorded(folder: Path) -> tuple[dict[str, Any], bool]:
    facts = RunFolder(folder).read_run() if RunFolder(folder).has_run else {"inputs": {}}
    return facts["inputs"], needs_problem(facts)


def _changed_modules(inputs: Mapping[str, Any], base: Path) -> list[str]:
    return [f"loaded {name}" for name in user_code.changed(of_kind(inputs, "loaded"), base)]


def _set_aside(scenario: Scenario, folder: Path, inputs: Mapping[str, Any]) -> None:
    """Move all files of a run, and let it wait again, unless another command simulates it or has just done this."""
    places = (RunFolder(folder.parent / ASIDE.format(number) / folder.name) for number in count(1))
    aside = next(place.path for place in places if not (place.has_run or place.path.exists()))
    aside.parent.mkdir(exist_ok=True)
    if row := RunFolder(folder).is_in_table and trials.row_of(folder):
        trials.append(aside.parent, [row], waits_for_disk=True)
        write_pending_trials([scenario], folder.parent)
    else:
        with holding(folder) as got_lock:
            if not got_lock or _recorded(folder)[0] != inputs:
                return
            aside.mkdir()
            # `run.json` is replaced last. If this process is killed before, the next command finds the run outdated.
            for file in [*folder.iterdir()]:
                if file.name in (RUN, SCENARIO):
                    shutil.copy2(file, aside)
                elif file.name not in (LOCK, MARKER, OWNER):
                    file.rename(aside / file.name)
            write_pending_run(scenario, folder)
    if follow_move(folder, aside):
        move_cached_module(folder, aside)
        allow_rebuilding(aside)


def announce_changed_files(runs: Sequence[Scenario], root: Path, current: Container[str] = ()) -> None:
    """Say which files make runs get new folders. Call this before these exist. `current` names the other runs."""
    new_runs = [run for run in runs if (run.files() or run.modules) and not RunFolder(root / run.folder).has_run]
    if not new_runs or not (root / STUDY).exists():
        return
    used = {run.folder for run in runs}
    names = [name for name in StudyResult(root).facts["runs"] if name not in used and name not in current]
    folders = [RunFolder(root / name) for name in names]
    replaced = [folder.read_run() for folder in folders if folder.has_run]  # The user may have removed a run.
    before = {(facts["variant"], facts["seed"]): facts["inputs"] for facts in replaced}
    changes = [differing(before.get((run.variant, run.seed), {}), run.inputs()) for run in new_runs]
    _announce([[part for part in parts if kind_of(part) in ("file", "module")] for parts in changes])


def _announce(parts_by_run: Sequence[Sequence[str]], ending: str = "") -> None:
    if n_repeated := sum(map(bool, parts_by_run)):
        names = in_words(part for parts in parts_by_run for part in parts)
        runs = "1 run is" if n_repeated == 1 else f"{n_repeated} runs are"
        say("repeat", f"{names} changed since the last sweep in this folder, so {runs} repeated{ending}")


def file_guard(runs: Sequence[Scenario]) -> Callable[[], None]:
    """Return a function that raises `Unavailable` if a file of these runs has changed since this call.

    A search hashes these files for every cell, and would otherwise compare cells on different data.
    """
    paths = {path for run in runs for path in run.files().values()}
    hashes = {str(path.absolute()): user_code.hash_of(path) for path in paths}
    return partial(_refuse_changed, hashes)


def _refuse_changed(hashes: Mapping[str, str]) -> None:
    if files := user_code.changed(hashes, Path()):
        raise Unavailable(f"{few(files)}: changed or missing since the search started. Repeat the command")
