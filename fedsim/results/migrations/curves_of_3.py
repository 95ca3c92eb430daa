"""The studies of version 0.17.0, whose runs recorded the curve of the compared metric by default."""

from __future__ import annotations

from typing import Any


def run(facts: dict[str, Any]) -> dict[str, Any]:
    """Drop the entries from which a study advised to omit the curves."""
    return {key: value for key, value in facts.items() if key not in ("metric_seconds", "optional_curves")}


def study(facts: dict[str, Any]) -> dict[str, Any]:
    select = facts.get("select", {})
    if "source" not in facts or not select.get("curves", True):
        return facts
    facts = facts | {"source": facts["source"] | {"keeps_curves": True}}
    return facts | {"select": select | {"curves": True}} if select else facts
