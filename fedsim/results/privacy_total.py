"""The joint privacy guarantee of all runs in the folder of a study."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from fedsim.errors import InputError
from fedsim.privacy.joint_spending import composed
from fedsim.privacy.ledger import FILE as LEDGER
from fedsim.results.folder import RunFolder
from fedsim.results.result import EARLIER, STUDY, Result, StudyResult


def privacy_total(root: Path, listed: Sequence[Path]) -> dict[str, Any] | None:
    """Return the guarantee of a study with the runs `listed`, and of the private runs that it has replaced."""
    further = [*_other_private_runs(root, listed)]
    # A private run without a ledger has not started, and so has revealed nothing.
    if not (further or any(map(_has_ledger, listed))):
        return None
    facts = {folder: _facts_in(folder) for folder in (*listed, *further)}
    started = [folder for folder in listed if _has_ledger(folder) or not facts[folder].get("protects")]
    total = composed(started, further)
    if total is None:
        return None

    # These entries are for others, so they name no folder. Its name may contain a hash of the data.
    def variants(folders: Iterable[Path]) -> list[str]:
        return [*dict.fromkeys(str(facts[one].get("variant") or facts[one].get("name", "unknown")) for one in folders)]

    details = {
        "unprotected_variants": variants(folder for folder in started if not _has_ledger(folder)),
        "omitted_variants": variants(folder for folder in further if folder.name in total.get("left_out", ())),
        "steps": sorted({step for run in facts.values() for step in run.get("non_private", {}).get("steps", ())}),
        "uncompared_ranks": any(run.get("uncompared_ranks") for run in facts.values()),
    }
    return total | {key: names for key, names in details.items() if names}


def total_around(run: Result) -> dict[str, Any] | None:
    """Return the present total of the study whose folder contains a run, or None if there is none."""
    folder = run.folder.resolve()
    # The tuning of a study is a study within its folder.
    roots = [parent for parent in folder.parents[:3] if (parent / STUDY).exists()]
    if not roots:
        return None
    study = StudyResult(roots[-1])
    runs = (*study.runs, *(study.tuning.runs if study.tuning else ()))
    listed = [one.folder for one in runs]
    # The study may have replaced all private runs, and this one then decides the kind of the guarantee.
    return privacy_total(study.folder, listed) or privacy_total(study.folder, [folder, *listed])


def _has_ledger(folder: Path) -> bool:
    return (folder / LEDGER).exists()


def _facts_in(folder: Path) -> Any:
    try:
        return RunFolder(folder).read_run()
    except InputError, OSError:
        return {}


def _other_private_runs(root: Path, listed: Sequence[Path]) -> Iterator[Path]:
    """Yield the other folders below `root` that have a ledger. A run counts once, even if it has a copy."""
    known = {folder.parts for folder in listed}
    for file in sorted(root.rglob(LEDGER)):
        first, *rest = file.relative_to(root).parts
        is_copy = first.lstrip(".").startswith(EARLIER) and len(rest) > 1
        original = (root.joinpath(*rest) if is_copy else file).parent.parts
        if original not in known:
            known.add(original)
            yield file.parent
