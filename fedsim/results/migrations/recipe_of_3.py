"""Keeps the recipe of version 0.17.0.

Methods only shared the schedule, the batch and the optimiser, and the keys of a method alone decided its epochs.
"""

from __future__ import annotations

from typing import Any


def with_version_of_recipe(facts: dict[str, Any]) -> dict[str, Any]:
    """Return the facts of a study whose source has the version of the rules by which its runs were planned."""
    if "source" not in facts:
        return facts
    source = dict(facts["source"])
    source["recipe_version"] = int(source.pop("shares_recipe", True))
    return facts | {"source": source}
