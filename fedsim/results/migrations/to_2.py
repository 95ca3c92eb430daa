"""Converts the files of version 0.15.0."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.results.migrations.tables_of_1 import table_defaults

if TYPE_CHECKING:
    from fedsim.results.migrations import Facts, Files


def run(facts: Facts, files: Files) -> Facts:
    if "topology" in facts:  # The run has started.
        facts = facts | {"kept_rules": [*facts.get("kept_rules", ()), "literal_columns"]}
    return facts


def study(facts: Facts, runs: Callable[[], list[Facts]]) -> Facts:
    return facts


def checkpoint(arrays: dict[str, Any]) -> dict[str, Any]:
    return arrays


def preparation(content: Facts) -> Facts:
    return {"relations": None} | content


def with_defaults(sections: dict[str, Any], base: Path) -> dict[str, Any]:
    """Return the sections of one run, with the old value of each changed default that they do not set."""
    if "problem_defaults" not in sections:  # An earlier step has set those of its format.
        sections = sections | {"problem_defaults": table_defaults(sections.get("problem"), sections["study"], base)}
    sections = sections | {"kept_rules": ["literal_columns"]}
    return sections
