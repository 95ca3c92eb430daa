"""Finds the mixing, channels and noise that help or hinder only some of the compared methods."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedsim.errors import few

if TYPE_CHECKING:
    from fedsim.results.result import Result


def unequal_conditions(runs: Sequence[Result], user_variants: Collection[str]) -> list[str]:
    """Return a clause for each key in which a method differs from all its rivals, given one run of each variant.

    The rivals of the `user_variants` are the baselines. A study without baselines may be about such a key, so each of
    its methods only needs one variant with the value of another method.
    """
    conditions = {run.variant: _conditions(run) for run in runs}
    if user_variants:
        baselines = [run for run in runs if run.variant not in user_variants]
        contests = [([run], baselines) for run in runs if run.variant in user_variants]
    else:
        by_method: dict[Any, list[Result]] = {}
        for run in runs:
            by_method.setdefault(run.facts.get("algorithm"), []).append(run)
        contests = [(own, [run for run in runs if run not in own]) for own in by_method.values()]

    def are_equal(run: Result, rival: Result, key: str) -> bool:
        # A rival that has tuned the key could have had the same value.
        is_tuned = key in rival.facts.get("cell", {}) and "tuned_on" in rival.facts
        return is_tuned or conditions[run.variant].get(key) == conditions[rival.variant].get(key)

    clauses = []
    for key in sorted({key for values in conditions.values() for key in values}):
        names = []
        for own, rivals in contests:
            if not user_variants:  # Only the methods that set the key are named, and it must concern their rivals.
                own = own if all(key in conditions[run.variant] for run in own) else []
                rivals = [rival for rival in rivals if not key.startswith("mixing.") or _may_mix(rival)]
            if own and rivals and not any(are_equal(run, rival, key) for run in own for rival in rivals):
                names += map(name_without_panel, own)
        if names:
            clauses.append(f"{key} differs between {few(names)} and the {'baselines' if user_variants else 'others'}")
    return clauses


def name_without_panel(run: Result) -> str:
    """Return the name of a run's variant without the value of the reported axis."""
    return run.facts.get("reported_as", {}).get("method", run.variant)


def _conditions(run: Result) -> dict[str, Any]:
    """Return the keys of a run that help or hinder any method, unless they have their defaults."""
    settings = run.settings
    values = {f"mixing.{key}": value for key, value in (settings.get("mixing") or {}).items() if value != "metropolis"}
    values |= {f"channel.{key}": value for key, value in (settings.get("channel") or {}).items() if value != "last"}
    if isinstance(problem := settings.get("problem"), Mapping):
        values["problem.gradient_noise"] = problem.get("gradient_noise")
    return {key: value for key, value in values.items() if value}


def _may_mix(run: Result) -> bool:
    """Return whether a run has sent messages to neighbours in rounds."""
    totals = run.facts.get("totals", {})
    return run.has("round") and totals.get("bytes", 0) > totals.get("bytes_up", 0) + totals.get("bytes_down", 0)
