"""Aligned tables for a terminal. Pipes get Markdown instead. Names are passed as `Text`, so they are never markup."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from fedsim.errors import printable
from fedsim.results.comparison.section import split_columns

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.results.result import Result, StudyResult

GAP = 3  # characters between two columns
NAME = 24  # width to which the first column is wrapped if a table is too wide

Cell = str | tuple[str, str]  # a text, or a median with its quartiles


def table(heads: Sequence[str], rows: Iterable[Sequence[Cell]], texts: int = 1) -> Table:
    """Return a table whose first `texts` columns may be wrapped. The others hold numbers, which never are."""
    made = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="none", border_style="dim")
    cells = [[_text(cell) for cell in row] for row in rows]
    for k, head in enumerate(heads):
        least = max((len(line) for row in cells for line in row[k].plain.splitlines()), default=1)
        if k < texts:
            side, width = "left", None
        else:
            side = "right"
            width = max(least, *map(len, head.split() or [""]))
        made.add_column(_text(head), justify=side, min_width=width, overflow="fold")
    for row in cells:
        made.add_row(*row)
    return made


def _text(cell: Cell) -> Text:
    first, second = (cell, "") if isinstance(cell, str) else cell
    return Text.assemble(printable(first), (f"\n{second}" if second else "", "dim"))


def _say(console: Console, lines: Iterable[str], style: str = "") -> None:
    for line in lines:
        console.print(Text(printable(line), style))


def cell_text(cell: Mapping[str, Any]) -> str:
    """Return the values of a cell with the shortest ends of their keys that tell them apart."""
    from fedsim.scenario.grid import written

    lasts = [key.rpartition(".")[2] for key in cell]
    names = [last if lasts.count(last) == 1 else key.partition(".")[2] for key, last in zip(cell, lasts, strict=True)]
    values = [f"{value:.3g}" if isinstance(value, float) else written(value) for value in cell.values()]
    return ", ".join(f"{name}={value}" for name, value in zip(names, values, strict=True))


def print_answer(result: Result | StudyResult) -> None:
    """Print the selected cells, the final values with one cost, and the conclusion."""
    from fedsim.results.answer import answer
    from fedsim.results.comparison.curves import EDGE, outcomes, tie_note
    from fedsim.results.comparison.tables import short, texts
    from fedsim.results.result import StudyResult

    console = Console(highlight=False)
    said = answer(result)
    if isinstance(result, StudyResult) and "sweep" in result.facts:
        _say(console, [f"{len(result.cells)} runs: {outcomes(result.cells)}", ""])
    if choices := result.facts.get("select", {}).get("choices"):
        names = [choice["variant"] + EDGE * bool(choice["edges"]) for choice in choices]
        rows = [
            [n, cell_text(c["cell"]), str(c["cells"]), short(c["value"])] for n, c in zip(names, choices, strict=True)
        ]
        judged = {choice.get("judged", result.facts["select"]["metric"]) for choice in choices}
        console.print(table(["variant", "selected", "cells", " or ".join(sorted(judged))], rows, texts=2))
        _say(console, [*filter(None, map(tie_note, choices)), ""], "dim")
    for view in said.views:
        heads, rows = said.table(view)
        _say(console, [view.title] if view.title else [], "bold")
        console.print(table(heads, [[name, *map(texts, row)] for name, row in rows]))
        _say(console, [] if view is said.views[-1] else [""])
    _say(console, [*said.notes, ""], "dim")
    _say(console, [*said.sentences, ""] if said.sentences else [], "bold")


def print_last(result: Result) -> None:
    """Print the last observation of a single run: its metrics, and then its costs."""
    from fedsim.columns import column_of
    from fedsim.report.parts import text_of

    last = {name: value for name, value in result.summary()["last"].items() if value}
    names = sorted(last, key=lambda name: column_of(name).kind not in ("metric", "budget"))
    Console(highlight=False).print(table([result.variant, "final"], [[n, text_of(last[n])] for n in names]), "")


def print_comparison(frame: pd.DataFrame) -> None:
    """Print all columns of `compare`. A table that is wider than the terminal is split between its columns."""
    from fedsim.results.comparison.tables import final_values, tables

    console = Console(highlight=False)
    for section in (*final_values(frame), *tables(frame)):
        _say(console, [section.title or frame.attrs["question"]], "bold")
        rows = [[row[0], *(_apart(text) for text in row[1:])] for row in section.rows]
        heads = section.heads
        lines = [[head, *(line for row in rows for line in row[k])] for k, head in enumerate(heads) if k]
        widths = [min(max(len(row[0]) for row in (heads, *rows)), NAME), *(GAP + max(map(len, own)) for own in lines)]
        for part in split_columns(widths, console.width):
            console.print(table([heads[k] for k in part], [[row[k] for k in part] for row in rows]), "")
    _say(console, frame.attrs.get("notes", []), "dim")


def _apart(text: str) -> tuple[str, str]:
    """Return a median and its quartiles, or a reason and its details, for two lines."""
    place = max(text.find(" ["), text.find(" ("))
    if place < 0:
        return (text, "")
    return (text[:place], text[place + 1 :])
