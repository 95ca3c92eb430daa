"""Notes on runs that other versions of fedsim have computed, in whole or in part."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from fedsim import __version__
from fedsim.errors import few
from fedsim.results.facts import RunFacts, has_started, version_of

if TYPE_CHECKING:
    from fedsim.results.result import Result

CHANGELOG = 'see "Changed results" in the changelog'


def notes_on_continuation(facts: RunFacts) -> list[str]:
    """Return a note if this version continues a run that another one has started."""
    if version_of(facts) == __version__:
        return []
    return [
        f"started with fedsim {version_of(facts)} and continued with {__version__}, so the numbers may differ from"
        f" those of either version: {CHANGELOG}"
    ]


def notes_on_versions(runs: Iterable[Result]) -> list[str]:
    """Return a note for every other version that has started some of these runs, with the names of their variants."""
    # The inner dictionaries serve as ordered sets of names.
    variants_by_version: dict[str, dict[str, None]] = {}
    for run in runs:
        if has_started(run.facts) and version_of(run.facts) != __version__:
            variant_names = variants_by_version.setdefault(version_of(run.facts), {})
            variant_names[run.variant] = None
    return [
        f"{few(names)}: computed with fedsim {version}. Version {__version__} may give other numbers: {CHANGELOG}"
        for version, names in variants_by_version.items()
    ]
