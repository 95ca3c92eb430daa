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
    """Return the preferred cost that all finished runs have spent, and the largest amount that all of them reached.

    A cost is skipped if one run ended below the amount at which another run started, since they have no amount in
    common.
    """
    runs = [run for run in result.runs if run.status == "finished"]
    for cost in COSTS_BY_PREFERENCE:
        if runs and all(has_spent(run, cost) for run in runs):
            end = min(run.last(cost) for run in runs)
            if end >= max(run.column(cost)[0] for run in runs):
                return cost, end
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
