"""The tables of `fedsim compare` for a report."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.errors import InputError
from fedsim.report.parts import Table
from fedsim.results.compare import compare
from fedsim.results.comparison.choices import has_spent
from fedsim.results.comparison.tables import tables

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.results.result import Result, StudyResult

COSTS_BY_PREFERENCE = ("bytes", "queries", "samples", "gradients", "communications", "round", "time")


def comparisons(result: Result | StudyResult) -> tuple[list[Table], list[str]]:
    """Return tables of the costs to reach a common value and of the values at a common cost, and notes on them."""
    by_caption: dict[str, Table] = {}  # A table that both comparisons produce is kept once.
    notes: list[str] = []
    # Without a budget, `compare` gives the costs to reach a common value. With one, it gives the values at that cost.
    budgets: list[tuple[str, float] | None] = [None]
    if common_budget := _common_budget(result):
        budgets.append(common_budget)
    for budget in budgets:
        try:
            frame = compare([result], at=budget)
        except InputError as error:
            notes.append(f"No table: {error}")
            continue
        by_caption |= {table.caption: table for table in _tables(frame)}
        notes += frame.attrs.get("notes", [])
    return list(by_caption.values()), list(dict.fromkeys(notes))


def _common_budget(result: Result | StudyResult) -> tuple[str, float] | None:
    """Return a cost and an amount of it at which all finished runs can be compared, or None.

    The cost is the first one in `COSTS_BY_PREFERENCE` for which the ranges of the runs overlap. The amount is the
    largest one that all of them have reached.
    """
    runs = [run for run in result.runs if run.status == "finished"]
    if not runs:
        return None
    for cost in COSTS_BY_PREFERENCE:
        if all(has_spent(run, cost) for run in runs):
            earliest_end = min(run.last(cost) for run in runs)
            latest_start = max(run.column(cost)[0] for run in runs)
            if earliest_end >= latest_start:
                return cost, earliest_end
    return None


def _tables(frame: pd.DataFrame) -> list[Table]:
    """Convert a comparison to tables for the page, whose captions begin with its question."""
    question = str(frame.attrs["question"])
    capitalised = question[:1].upper() + question[1:]
    page_tables = []
    for section in tables(frame):
        caption = f"{capitalised}: {section.title}" if section.title else capitalised
        page_tables.append(Table(caption, section.flat_headings, section.rows))
    return page_tables
