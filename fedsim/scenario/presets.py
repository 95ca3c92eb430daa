"""Selects the preset of FZooS, which depends on the problem and on the end of the run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.components import registry
from fedsim.errors import InputError
from fedsim.scenario.learning_rate import algorithm_class
from fedsim.scenario.overrides import with_values
from fedsim.scenario.provided_objects import Provided
from fedsim.system.authors import is_of_fedsim


def with_preset(sections: dict[str, Any], base: Path) -> dict[str, Any]:
    """Return a run's sections with `few_queries` if it applies. Under `keep.best: none`, it returns the last point."""
    section = sections.get("algorithm")
    keys = {"preset": "few_queries"} if gets_few_queries(sections, base) else {}
    has_preset = bool(keys) or _key_of(section, "preset") == "few_queries"
    if has_preset and _key_of(sections.get("keep"), "best") == "none" and _key_of(section, "returned") is None:
        keys |= {} if "returned" in getattr(algorithm_class(section, base), "lacks", ()) else {"returned": "last"}
    if keys and isinstance(section, Provided):
        # A sweep may change keys inside the preset's options, so the object needs them now.
        method = section.value.derived(**keys)
        return sections | {"algorithm": replace(section, value=method.derived(**method._unset_options_of_preset()))}
    return with_values(sections, {f"algorithm.{key}": value for key, value in keys.items()}) if keys else sections


def gets_few_queries(sections: Mapping[str, Any], base: Path) -> bool:
    """Return whether sections leave the preset open, and have a custom black box and only a budget of calls."""
    section = sections.get("algorithm")
    if (_key_of(section, "preset") or getattr(algorithm_class(section, base), "preset", None)) != "auto":
        return False
    select = sections.get("select")
    is_budget_of_study = _key_of(select, "budget") and _key_of(select, "cost") in ("queries", "queries_per_node")
    has_budget = bool(is_budget_of_study or _key_of(sections.get("stop"), "queries"))
    has_horizon = _key_of(sections.get("schedule"), "horizon") is not None
    return has_budget and not has_horizon and _is_custom_black_box(sections.get("problem"), base)


def _is_custom_black_box(problem: Any, base: Path) -> bool:
    from fedsim.problems.black_boxes.base import BlackBox  # This imports torch.

    kind = type(problem.value) if isinstance(problem, Provided) else _key_of(problem, "kind")
    if kind in ("function", "command"):
        return True
    try:
        cls = registry.find("problem", getattr(kind, "value", kind), base, only_reads=True)
    except InputError:  # This is reported where the section is checked.
        return False
    return isinstance(cls, type) and issubclass(cls, BlackBox) and not is_of_fedsim(cls)


def _key_of(section: Any, key: str) -> Any:
    """Return a key of a section that has not been checked yet, or of the object in its place, or else None."""
    if isinstance(section, Provided):
        return section.changes.get(key, getattr(section.value, key, None))
    return section.get(key) if isinstance(section, Mapping) else None
