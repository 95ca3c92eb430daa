"""Keeps a sweep of another version of fedsim readable when a command computes it again in the same folder.

The version is part of the names of a sweep's runs, so the old runs stay. But `study.json`, which lists them and has the
selection, is replaced. The whole study therefore first gets a copy in the subfolder `earlier-VERSION`.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Container
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from fedsim import __version__
from fedsim.errors import InputError, shell_word
from fedsim.results.facts import has_started, version_of
from fedsim.results.result import EARLIER, STUDY, TUNING, StudyResult
from fedsim.results.trials import TABLE
from fedsim.study.plan import say


def other_version(study: StudyResult, reused: Container[str] = ()) -> str | None:
    """Return the version that has computed a study, unless it is this one. The `reused` runs are not read."""
    for part in filter(None, (study, study.tuning)):
        for run in part.runs:
            with suppress(InputError, FileNotFoundError):  # The user may have removed the run.
                if run.folder.name not in reused and has_started(run.facts):
                    return None if version_of(run.facts) == __version__ else version_of(run.facts)
    return None


def mention_failed_runs(study: StudyResult) -> None:
    """If a sweep of another version has runs that may succeed in a further attempt, name the command that makes it."""
    with suppress(InputError, FileNotFoundError):  # The user may have removed a run.
        if "sweep" not in study.facts or not (version := other_version(study)):
            return
        if n_failed := sum(run.status == "failed" and not run.ending.is_final for run in study.cells):
            say(
                "note",
                f"{n_failed} of {len(study.cells)} runs have failed, but resume does not change a study of fedsim"
                f" {version}. To try them again, run `fedsim sweep SCENARIO --folder {shell_word(study.folder)}` with"
                " the study's scenario and overrides. This repeats all runs, and keeps the earlier results",
            )


def keep_earlier_study(root: Path, reused: Container[str]) -> bool:
    """If another version has computed the study in `root`, copy it, tell the user, and return True."""
    study = StudyResult(root)
    try:
        version = other_version(study, reused)
    except InputError, FileNotFoundError:  # There is no readable study.
        return False
    if version is None:
        return False

    name = EARLIER + re.sub(r"[^\w.+-]", "_", version)
    places = chain([root / name], (root / f"{name}-{number}" for number in count(2)))
    # A command that was killed may have made the copy already.
    copy = next(place for place in places if not place.exists() or _has_same_study(place, root))
    if not copy.exists():
        incomplete = root / f".{copy.name}"
        shutil.rmtree(incomplete, ignore_errors=True)
        _copy_study(study, incomplete)
        incomplete.rename(copy)
    say(
        "repeat",
        f"fedsim {version} has computed this study, and {__version__} may give other numbers, so all runs are repeated."
        f" The earlier results and their selection stay in {copy}",
    )
    return True


def _has_same_study(copy: Path, root: Path) -> bool:
    return (copy / STUDY).exists() and (copy / STUDY).read_bytes() == (root / STUDY).read_bytes()


def _copy_study(study: StudyResult, target: Path) -> None:
    target.mkdir()
    for name in (STUDY, TABLE):
        if (study.folder / name).exists():
            shutil.copy2(study.folder / name, target / name, follow_symlinks=False)
    for folder in {run.folder for run in study.runs if run.folder.is_dir()}:
        shutil.copytree(folder, target / folder.name, symlinks=True, copy_function=_link_or_copy)
    if study.tuning:
        _copy_study(study.tuning, target / TUNING)


def _link_or_copy(source: str, target: str) -> None:
    """Share the file if the file system can, because the models of a study may fill most of a disk."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
