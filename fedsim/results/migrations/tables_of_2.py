"""Converts the ways in which version 0.16.0 read tables, and its notes on privacy."""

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
_OF_STARTED_RUNS = "index_is_input", "blanks_hide_types", "na_is_missing", "unties_parameters"


def run(facts: dict[str, Any]) -> dict[str, Any]:
    if "topology" not in facts:  # The run has not started.
        return facts
    rules = _renamed(facts) + (["drops_blank_rows"] if facts.get("protects") else [])
    rules += _OF_STARTED_RUNS
    on_delta = {note: "large delta" for note in facts.get("notes", ()) if note.startswith("privacy.delta = ")}
    return facts | {"kept_rules": rules, "note_codes": facts.get("note_codes", {}) | on_delta}


def with_defaults(sections: dict[str, Any]) -> dict[str, Any]:
    return sections | {"kept_rules": _renamed(sections), "keeps_middle": True}


def _renamed(entries: dict[str, Any]) -> list[str]:
    names = entries.get("kept_rules", ())
    return [new for name in names for new in (_OF_LITERAL_COLUMNS if name == "literal_columns" else [name])]
