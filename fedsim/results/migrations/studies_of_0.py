"""Converts `study.json` of the versions 0.1.0 to 0.14.0."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Facts = dict[str, Any]


def with_origins(facts: Facts, runs: Callable[[], list[Facts]]) -> Facts:
    """Return the facts of a study with the origin of each tuned variant, and the list of its stored baselines."""
    choices = facts.get("select", {}).get("choices", ())
    if not choices or "tuned" in facts:  # Both are recorded since 0.8.0.
        return facts
    baselines = facts.get("baselines", {})
    stored = baselines.get("stored")
    if stored is None:  # Before 0.7.0, only a note marked them.
        stored = [*dict.fromkeys(run["variant"] for run in runs() if _has_stored_values(run))]
    tuned = {choice["variant"]: _origin(facts, choice, choice["variant"] in stored) for choice in choices}
    return facts | {"tuned": tuned} | ({"baselines": baselines | {"stored": stored}} if stored else {})


def _has_stored_values(run: Facts) -> bool:
    return any(note.startswith("the baselines have stored values") for note in run.get("notes", ()))


def _origin(facts: Facts, choice: Facts, is_stored: bool) -> Facts:
    """Read the fields of `Tuned` from the axes."""
    from fedsim.scenario.grid import UNSETTLED

    sweep = facts.get("sweep", {})
    cell = choice.get("cell", {})
    if not is_stored:
        axes = sweep.get("axes", {}).get(choice["variant"], {})
        constants = [key for key, axis in axes.items() if isinstance(axis, list) and len(axis) == 1]
        cell = {key: value for key, value in cell.items() if key not in constants}
    if not cell:
        return {}
    origin: Facts = {"several_numbers": sum(type(value) in (int, float) for value in cell.values()) > 1}
    if sweep.get("open"):
        return origin | {"by_search": True, "unsettled": UNSETTLED in choice["edges"]}
    return origin | {"within": "ranges" if facts["select"].get("trials") else "grids"}
