"""Converts the files of version 0.17.0."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.results.migrations import corrections_of_3, curves_of_3, norms_of_3, recipe_of_3, tables_of_3

if TYPE_CHECKING:
    from fedsim.results.migrations import Facts, Files


def run(facts: Facts, files: Files) -> Facts:
    return curves_of_3.run(facts)


def study(facts: Facts, runs: Callable[[], list[Facts]]) -> Facts:
    facts = curves_of_3.study(facts)
    return recipe_of_3.with_version_of_recipe(facts)


def checkpoint(arrays: dict[str, Any]) -> dict[str, Any]:
    return corrections_of_3.marked(arrays)


def preparation(content: Facts) -> Facts:
    return tables_of_3.preparation(content)


def with_defaults(sections: dict[str, Any], base: Path) -> dict[str, Any]:
    """Return the sections of one run, with the old value of each changed default that they do not set."""
    sections = tables_of_3.with_defaults(sections)
    return norms_of_3.with_defaults(sections)
