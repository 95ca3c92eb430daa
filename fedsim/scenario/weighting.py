"""The default weights of the nodes in the objective, which follow the publications of the methods."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedsim.components import registry
from fedsim.errors import InputError
from fedsim.scenario.provided_objects import Provided


def default_weights(variants: Iterable[Mapping[str, Any]], base: Path) -> str:
    """Return `samples` if all variants are federated averaging, in which all records have the same weight.

    Otherwise, all nodes have the same weight (`uniform`), so that all variants minimise the same objective.
    """
    if all(weighs_samples(variant, base) for variant in variants):
        return "samples"
    return "uniform"


def with_weights(section: Mapping[str, Any], weights: str | None, base: Path) -> dict[str, Any]:
    """Return a problem's section with the weights of its nodes, if its method has a default (`weights`)."""
    problem = dict(section)
    kind = str(section.get("kind"))
    if ":" in kind or "weights" in problem or weights is None:
        return problem
    cls = _found("problem", kind, base)
    knows = is_dataclass(cls) and "weights" in {field.name for field in fields(cls)}
    return {**problem, "weights": weights} if knows else problem


def weighs_samples(sections: Mapping[str, Any], base: Path) -> bool:
    """Return whether the algorithm of these sections gives all records the same weight by default."""
    section = sections.get("algorithm")
    if isinstance(section, Provided):
        return section.value.weighs_samples
    if isinstance(section, Mapping):
        kind = section.get("kind")
    else:
        kind = section
    if isinstance(section, Mapping) and section.get("robust"):  # Robust aggregation gives all clients the same weight.
        return False
    return getattr(_found("algorithm", str(kind), base), "weighs_samples", False)


def _found(section: str, kind: str, base: Path) -> Any:
    try:
        return registry.find(section, kind, base)
    except InputError:
        return None  # reported where the section is checked
