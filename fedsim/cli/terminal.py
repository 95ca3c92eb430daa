"""Tables that fit a terminal. Names are passed as `Text`, so they are never markup."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rich import box
from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from fedsim.errors import printable
from fedsim.parallel.detect import launcher_sizes
from fedsim.results.comparison.section import Bold, Section, split_columns
from fedsim.system.wrapping import wrapped

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.results.answer import Answer
    from fedsim.results.comparison.curves import Spread

    Rows = Sequence[tuple[str, Sequence[Spread]]]

COLUMN_GAP = 3  # characters between two columns
NAME_WIDTH = 24  # width to which the first column is wrapped if a table is too wide
PROMPT_LINES = 1  # lines of the screen for the next prompt
MIN_VARIANTS = 3  # variants that the end of a study shows on any screen

Cell = str | tuple[str, str]  # a text, or a median with its quartiles


def table(heads: Sequence[str], rows: Iterable[Sequence[Cell]], n_text_columns: int = 1) -> Table:
    """Return a table whose first columns hold text, which may be wrapped. The others hold numbers, which never are."""
    rich_table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="none", border_style="dim")
    cells = [[_styled_cell(cell) for cell in row] for row in rows]
    for k, head in enumerate(heads):
        if k < n_text_columns:
            rich_table.add_column(_styled_cell(head), justify="left", overflow="fold")
        else:
            min_width = _width_of_numbers(head, [row[k] for row in cells])
            rich_table.add_column(_styled_cell(head), justify="right", min_width=min_width, overflow="fold")
    for row in cells:
        rich_table.add_row(*row)
    return rich_table


def _width_of_numbers(head: str, cells: Sequence[Text]) -> int:
    """Return the smallest width of a column at which no cell is wrapped, and the heading only between its words."""
    longest_line = max((len(line) for cell in cells for line in cell.plain.splitlines()), default=1)
    longest_word = max(map(len, head.split()), default=0)
    return max(longest_line, longest_word)


def _styled_cell(cell: Cell) -> Text:
    """Return a cell for rich. The second text of a pair is dimmed, and has its own line."""
    first, second = (cell, "") if isinstance(cell, str) else cell
    return Text.assemble(
        (printable(first), "bold" if isinstance(first, Bold) else ""), (f"\n{second}" if second else "", "dim")
    )


def _console() -> Console:
    """Return the console. mpirun poses as a terminal even if it writes to a file, so it gets no styles."""
    return Console(highlight=False, color_system=None if launcher_sizes() else "auto")


def _print_lines(console: Console, lines: Iterable[str], style: str = "") -> None:
    for line in lines:
        console.print(Text(wrapped(printable(line), sys.stdout, indent=0), style), soft_wrap=True)


def print_answer(study_answer: Answer, n_lines_below: int) -> None:
    """Print the conclusion, one table and its notes. The table has as many variants as keep the conclusion visible."""
    from fedsim.results.answer import MAX_TABLE_ROWS

    console = _console()
    for n_variants in range(MAX_TABLE_ROWS, MIN_VARIANTS - 1, -1):
        rendered, notes = _rendered_answer(study_answer, n_variants, console.width)
        n_lines = len(console.render_lines(Group(rendered, *map(Text, notes))))
        if n_lines <= console.height - n_lines_below - PROMPT_LINES or n_variants == MIN_VARIANTS:
            console.print(rendered)
            _print_lines(console, notes, "dim")
            return


def _rendered_answer(study_answer: Answer, count: int, width: int) -> tuple[Group, list[str]]:
    """Return the answer of a study for the terminal: the conclusion, a table of the `count` best variants, and notes.

    Each of the answer's `views` compares the variants at one value of a swept key, such as the number of nodes.
    """
    sentences = [*study_answer.sentences, *study_answer.changes]
    conclusion = [Text(printable(sentence), "bold") for sentence in sentences]
    # The headings of several views do not say what their cells are.
    title = Text(study_answer.subject if len(study_answer.views) > 1 else "")
    tables, n_shown = _tables_of_answer(study_answer, count, width)
    return Group(*conclusion, title, *tables), [*_notes_below_table(study_answer, n_shown), ""]


def _tables_of_answer(study_answer: Answer, count: int, width: int) -> tuple[list[Table], int]:
    """Return the tables of the `count` best variants, and the number of variants shown."""
    if not study_answer.views:
        return [], 0
    if len(study_answer.views) == 1:  # A single comparison gets a full table.
        heads, rows = study_answer.table(study_answer.views[0], count)
        return _tables_with_selected_values(study_answer, heads, rows, width), len(rows)
    heads, rows = study_answer.overview(count)  # Each comparison gets one column.
    return _side_by_side(heads, rows, width), len(rows)


def _notes_below_table(study_answer: Answer, n_shown: int) -> list[str]:
    """Return the note on the number of seeds, and the caveats. The answer's other notes are left out.

    If the table has room for only `n_shown` of the variants, a hint is added to the note on the seeds.
    """
    if not study_answer.notes:
        return list(study_answer.caveats)
    seed_note = study_answer.notes[0]  # If there are variants, the first note counts their seeds.
    if study_answer.n_variants > n_shown:
        seed_note += f" {n_shown} of {study_answer.n_variants} variants; `fedsim compare` shows all."
    return [seed_note, *study_answer.caveats]


def _side_by_side(heads: list[str], rows: Rows, width: int) -> list[Table]:
    """Return a table of medians, split into several tables if it is wider than the terminal's `width`.

    Each row has a variant's name, and a median with quartiles (a spread) for each further heading in `heads`.
    """
    from fedsim.results.comparison.section import texts

    cells = []
    for name, spreads in rows:
        medians = [median for median, _quartiles in map(texts, spreads)]
        cells.append([name, *medians])
    column_widths = []
    for k, head in enumerate(heads):
        unbreakable_texts = head.split() + [row[k] for row in cells]  # A heading can be wrapped between its words.
        column_widths.append(COLUMN_GAP + max(map(len, unbreakable_texts)))
    column_widths[0] = min(column_widths[0], NAME_WIDTH)  # Long names of variants are wrapped.
    columns_of_tables = split_columns(column_widths, width)
    return [_table_of_columns(heads, cells, columns) for columns in columns_of_tables]


def _table_of_columns(heads: Sequence[str], rows: Sequence[Sequence[Cell]], columns: Sequence[int]) -> Table:
    return table([heads[k] for k in columns], [[row[k] for k in columns] for row in rows])


def _tables_with_selected_values(study_answer: Answer, heads: list[str], rows: Rows, width: int) -> list[Table]:
    """Return a table with a row for each variant, for a study with a single comparison (view).

    If the study has tuned its variants, the second column shows the values that it has selected. Columns that do not
    fit continue in a further table.
    """
    selected = study_answer.selected_values(study_answer.views[0])
    # Names and selected values may be wrapped between their words, but a number may not.
    text_columns = [[heads[0], *(name for name, _ in rows)], *([["selected", *selected.values()]] if selected else [])]
    longest_words = [max(map(len, " ".join(column).split())) for column in text_columns]
    text_width = sum(min(length, NAME_WIDTH) + COLUMN_GAP for length in longest_words) - COLUMN_GAP
    cells = _fitting_cells(rows, room=width - NAME_WIDTH * len(text_columns) - 2 * COLUMN_GAP * len(heads))
    widths = [text_width]
    for k in range(1, len(heads)):
        widths.append(COLUMN_GAP + _width_of_numbers(heads[k], [_styled_cell(row[k]) for row in cells]))
    tables = []
    for columns in split_columns(widths, width):
        headings = [heads[k] for k in columns]
        lines = [[row[k] for k in columns] for row in cells]
        if with_selected := bool(selected and not tables):
            headings.insert(1, "selected")
            lines = [[name, selected[str(name)], *numbers] for name, *numbers in lines]
        tables.append(_fitted(table(headings, lines, n_text_columns=1 + with_selected), width))
    return tables


def _fitted(rich_table: Table, width: int) -> Table:
    """Give each column its smallest width, and the remaining room from the left. rich itself would crop numbers."""
    lines = [[line for cell in (c.header, *c.cells) for line in str(cell).splitlines()] for c in rich_table.columns]
    smallest = [
        column.min_width or min(NAME_WIDTH, max(map(len, " ".join(texts).split())))
        for column, texts in zip(rich_table.columns, lines, strict=True)
    ]
    room = width - sum(smallest) - COLUMN_GAP * (len(smallest) - 1)
    if room >= 0:
        for column, texts, least in zip(rich_table.columns, lines, smallest, strict=True):
            column.width = min(max(map(len, texts)), least + room)
            room -= column.width - least
    return rich_table


def _fitting_cells(rows: Rows, room: int) -> list[list[Cell]]:
    """Return the cells of a table whose rows have a name and spreads. A spread is a median with its quartiles.

    A spread takes one line, such as "2 [1, 3]", if all columns of numbers then fit into `room` characters. Otherwise,
    it becomes the pair ("2", "[1, 3]"), which is printed on two lines.
    """
    from fedsim.results.comparison.section import texts as spread_pair
    from fedsim.results.comparison.tables import spread_text

    number_columns = zip(*(spreads for _name, spreads in rows), strict=True)
    width_on_one_line = sum(max(len(spread_text(spread)) for spread in column) for column in number_columns)
    as_cell = spread_text if width_on_one_line <= room else spread_pair
    return [[name, *map(as_cell, spreads)] for name, spreads in rows]


def print_comparison(frame: pd.DataFrame) -> None:
    """Print all columns of `compare`. A table that is wider than the terminal is split between its columns."""
    from fedsim.results.comparison.tables import final_values, tables

    console = _console()
    for section in (*final_values(frame), *tables(frame)):
        _print_lines(console, [section.title or frame.attrs["question"]], "bold")
        rows = [[name, *map(_on_two_lines, values)] for name, *values in section.rows]
        for columns in split_columns(_column_widths(section), console.width):
            console.print(_table_of_columns(section.flat_headings, rows, columns), "")
    _print_lines(console, frame.attrs.get("notes", []), "dim")


def _column_widths(section: Section) -> list[int]:
    """Return the characters that each column needs, if values take two lines and long names are wrapped."""
    # This transposes the table. Each column starts with its heading.
    names, *value_columns = zip(section.flat_headings, *section.rows, strict=True)
    widths = [min(max(map(len, names)), NAME_WIDTH)]
    for head, *values in value_columns:
        lines = [line for value in values for line in _on_two_lines(value)]
        widths.append(COLUMN_GAP + max(map(len, [head, *lines])))
    return widths


def _on_two_lines(text: str) -> tuple[str, str]:
    """Split a cell such as "2 [1, 3]" or "not reached (1 of 3)" before its bracket."""
    place = max(text.find(" ["), text.find(" ("))
    if place < 0:
        return (text, "")
    return (type(text)(text[:place]), text[place + 1 :])
