"""Offers a tuning for each seed if a study has no winner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import yaml

from fedsim import __version__
from fedsim.errors import shell_word
from fedsim.results.comparison.caveats import stored_baselines
from fedsim.results.comparison.origins import origins_of
from fedsim.results.comparison.standings import Standings, has_noise
from fedsim.results.labels import unlabelled
from fedsim.scenario.selection import PER_SEED_KEY
from fedsim.scenario.tunings import MOST_FINALISTS

if TYPE_CHECKING:
    from fedsim.results.result import Result, StudyResult

MOST_METHODS = 4  # of a panel, which one command tunes again


def retuning_notes(result: Result | StudyResult, panels: Sequence[Standings]) -> list[str]:
    """Return a note with the command for the leading methods of these panels, and with the number of its runs."""
    select = result.facts.get("select")
    leading = [_method_of(run) for panel in panels for run in _worth_tuning(panel.without_copies())]
    if not leading or not select or "source" not in result.facts:
        return []
    methods = [*dict.fromkeys([*select.get("per_seed", ()), *leading])]

    names = yaml.safe_dump(methods, default_flow_style=True, allow_unicode=True, width=10**6).strip()
    override = shell_word(f"{PER_SEED_KEY}={names}")
    if any(run.facts.get("started_with", __version__) != __version__ for run in result.runs):
        advice = f"Another version made this study, so run all of it again in a new folder, with {override}"
        return [f"One tuning may be lucky. {advice}"]

    origins = origins_of(result)
    stored = stored_baselines(result)
    n_runs = 0
    for choice in select["choices"]:
        runs = [run for run in result.runs if run.variant == choice["variant"]]
        if runs and origins[choice["variant"]].once and _method_of(runs[0]) in methods:
            n_runs += _further_runs(select, choice, len(runs), is_stored=choice["variant"] in stored)

    if any(run.facts.get("objects") for run in result.runs):
        call = f" add `{PER_SEED_KEY!r}: {methods}` to the overrides of your call, with `folder={str(result.folder)!r}`"
    else:
        call = f"\nfedsim resume {shell_word(result.folder)} {override}"
    price = ", which spend privacy" if result.facts.get("privacy") else ""
    return [f"One tuning may be lucky. A tuning for each seed takes about {n_runs:,} further runs{price}:{call}"]


def _worth_tuning(standings: Standings) -> list[Result]:
    """Return a run of each leading variant that has one tuning, unless further ones could not produce a winner."""
    leaders = [standings.variants[name] for name in standings.leaders]
    if standings.winner or not leaders or not standings.has_several_seeds or any(each.doubts for each in leaders):
        return []
    unbeaten = leaders + [standings.variants[name] for name in standings.behind]
    # Without noise, a grid selects the same cell on every seed.
    uncertain = [each for each in unbeaten if each.tuned.once and (each.tuned.by_search or has_noise(each.readings))]
    if len(leaders) > 1 and not any(each in uncertain for each in leaders):
        return []
    return [each.runs[0] for each in unbeaten if each.tuned.once and len(unbeaten) > 1][:MOST_METHODS]


def _method_of(run: Result) -> str:
    return unlabelled(run.facts.get("reported_as", {}).get("method", run.variant), run)


def _further_runs(select: Mapping[str, Any], choice: Mapping[str, Any], n_seeds: int, is_stored: bool) -> int:
    """Estimate the runs of a variant's further tunings by those of its first one, or else by the limit of trials."""
    n_cells = select["trials"] if is_stored else choice["cells"]
    n_confirming = min(MOST_FINALISTS, n_cells) * len(choice.get("confirmed_on", ()))
    n_tunings = n_seeds if is_stored else n_seeds - 1
    return n_tunings * (n_cells * len(select["seeds"]) + n_confirming + 1)
