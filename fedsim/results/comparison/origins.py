"""Records how a study has chosen the values of each variant, since this decides what a comparison can show."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult


@dataclass(frozen=True)
class Tuned:
    """The origin of a variant's values. By default, the scenario has fixed all of them.

    Attributes:
        by_search: whether the open search has chosen some, in this study or for a stored baseline.
        within: whether the user's grids or ranges have limited some.
        several_numbers: whether more than one number was tuned.
        unsettled: whether the search had not settled.
        per_seed: whether each reported seed had a separate tuning.
    """

    by_search: bool = False
    within: Literal["", "grids", "ranges"] = ""
    several_numbers: bool = False
    unsettled: bool = False
    per_seed: bool = False

    @property
    def once(self) -> bool:
        """Whether all reported seeds share the luck of one tuning, which a test on these seeds cannot see."""
        return bool(self.by_search or self.within) and not self.per_seed


FIXED = Tuned()
_UNKNOWN = Tuned(by_search=True, several_numbers=True)


def origins_among(
    results: Sequence[Result | StudyResult], runs_by_variant: Mapping[str, Sequence[Result]]
) -> dict[str, Tuned]:
    """Return the origins of some variants of these results, by the names that tables show."""
    by_folder = {}
    for result in results:
        origins = origins_of(result)
        by_folder |= {run.folder: origins[run.variant] for run in result.runs}
    return {name: by_folder[runs[0].folder] for name, runs in runs_by_variant.items()}


def origins_of(result: Result | StudyResult) -> dict[str, Tuned]:
    """Return the origin of each variant. If the details of a tuning are unknown, the strictest rule applies."""
    recorded = result.facts.get("tuned", {})
    origins = {}
    for variant, run in {run.variant: run for run in result.runs}.items():
        if variant in recorded:
            origins[variant] = Tuned(**recorded[variant])
        else:
            is_selected = run.facts.get("tuned_on") and not run.facts.get("is_tuning")
            origins[variant] = _UNKNOWN if is_selected else FIXED
    return origins
