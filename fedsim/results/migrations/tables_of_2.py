"""The ways in which version 0.16.0 read tables, as the kept rules and the keys of the present format."""

from __future__ import annotations

from typing import Any

_OF_LITERAL_COLUMNS = (
    "names_break_ties",
    "scales_rounding_errors",
    "ignores_category_type",
    "amounts_are_categories",
    "allows_ignored_weights",
    "guesses_from_cells",
)


def run(facts: dict[str, Any]) -> dict[str, Any]:
    if "topology" not in facts:  # The run has not started.
        return facts
    rules = _renamed(facts) + (["drops_blank_rows"] if facts.get("protects") else [])
    return facts | {"kept_rules": rules}


def with_defaults(sections: dict[str, Any]) -> dict[str, Any]:
    return sections | {"kept_rules": _renamed(sections)}


def _renamed(entries: dict[str, Any]) -> list[str]:
    names = entries.get("kept_rules", ())
    return [new for name in names for new in (_OF_LITERAL_COLUMNS if name == "literal_columns" else [name])]
