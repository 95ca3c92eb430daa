"""Keeps the training recipe of version 0.16.0.

All seeds of a study had the same initial weights, and `penalise_bias: false` did not exempt norms.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def with_separate_recipes(facts: dict[str, Any]) -> dict[str, Any]:
    """Return the facts of a study whose methods inherit nothing, and in which `lr` replaces a schedule."""
    return facts | {"source": facts["source"] | {"shares_recipe": False}} if "source" in facts else facts


def with_weights_and_penalty(sections: dict[str, Any]) -> dict[str, Any]:
    """Return the sections of a run whose network starts from the data's seed, and penalises its norms."""
    sections = sections | {"weights_follow_seed": False}
    problem: Any = sections.get("problem")
    keys: Any = problem
    if hasattr(problem, "value"):  # an object of a script, with the keys that a sweep changes
        keys = {**getattr(problem.value, "_constructor_arguments", {}), **problem.changes}
    is_network = isinstance(keys, Mapping) and (keys.get("kind") == "module" or "penalise_norms" in keys)
    if not is_network or keys.get("penalise_bias") is not False:
        return sections
    if isinstance(problem, Mapping):
        return sections | {"problem": {"penalise_norms": True, **problem}}
    return sections | {"problem_defaults": {**sections.get("problem_defaults", {}), "penalise_norms": True}}
