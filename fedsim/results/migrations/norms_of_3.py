"""Keeps the penalty of version 0.17.0, in which `penalise_norms: false` was the default, and changed nothing."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def with_defaults(sections: dict[str, Any]) -> dict[str, Any]:
    """Return the sections of a run whose norms follow `penalise_bias`, unless `penalise_norms` is true."""
    problem: Any = sections.get("problem")
    if isinstance(problem, Mapping):
        if problem.get("penalise_norms") is False:
            return sections | {"problem": {key: value for key, value in problem.items() if key != "penalise_norms"}}
    elif hasattr(problem, "value"):  # an object of a script, with the keys that a sweep changes
        keys = {**getattr(problem.value, "_constructor_arguments", {}), **problem.changes}
        if keys.get("penalise_norms") is False:
            return sections | {"problem_defaults": {"penalise_norms": None, **sections.get("problem_defaults", {})}}
    return sections
