"""Parts of a report: tables, figures and formatted values."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from fedsim.results.comparison.curves import quartiles
from fedsim.results.comparison.grouping import exact_text
from fedsim.results.comparison.section import split_columns

PAGE_CHARACTERS = 135  # characters in a row of a table that is as wide as the page
MAX_UNWRAPPED_LENGTH = 40  # characters up to which a cell is kept on one line
NUMBER = re.compile(r"^([-+]?(\d|∞)|–$)")


@dataclass(frozen=True)
class Table:
    """A table of a report. Cells are plain text, and the first column contains the headings of the rows.

    Attributes:
        caption: what the table shows.
        columns: headings.
        rows: one list of cells per row.
        notes: lines under the table.
        prose: whether cells contain sentences, which may be wrapped. Numbers are never wrapped.
        text_columns: columns that contain text, even if it looks like numbers.
        merges: whether a value that is the same in all columns is written once.
    """

    caption: str
    columns: list[str]
    rows: list[list[str]]
    notes: list[str] = field(default_factory=list)
    prose: bool = False
    text_columns: tuple[str, ...] = ()
    merges: bool = False

    def is_number(self, column: int, cell: str) -> bool:
        """Return whether a cell contains a number, which is aligned right."""
        return not self.prose and self.columns[column] not in self.text_columns and bool(NUMBER.match(cell))

    def wraps(self, column: int, cell: str) -> bool:
        """Return whether a cell may be wrapped, because it contains text or is long."""
        return self.columns[column] in self.text_columns or len(cell) > MAX_UNWRAPPED_LENGTH

    def fitted(self) -> list[Table]:
        """Return tables that fit the width of the page: the table itself, transposed, or split between columns.

        A table with sentences or columns of text stays as it is, because its cells can wrap.
        """
        if self.prose or self.text_columns or sum(self._widths) <= PAGE_CHARACTERS:
            return [self]
        transposed = self._transposed()
        if sum(transposed._widths) <= PAGE_CHARACTERS:
            return [transposed]
        # Split the orientation with fewer columns, which usually gives fewer parts.
        to_split = transposed if len(transposed.columns) < len(self.columns) else self
        return to_split._split_between_columns()

    def _split_between_columns(self) -> list[Table]:
        """Return the table in parts for the width of the page. Every part repeats the first column."""
        column_groups = split_columns(self._widths, PAGE_CHARACTERS)
        first, *others = (self._continuation(columns) for columns in column_groups)
        return [replace(first, caption=self.caption), *others]  # The first caption does not say "continued".

    def _transposed(self) -> Table:
        """Return the table with its columns as rows. The first column becomes the headings."""
        heads, *body = zip(self.columns, *self.rows, strict=True)
        return replace(self, columns=list(heads), rows=[list(row) for row in body])

    def _continuation(self, columns: list[int]) -> Table:
        """Return some columns as the continuation of a table. The last part has the notes."""
        head = [self.columns[place] for place in columns]
        rows = [[row[place] for place in columns] for row in self.rows]
        is_last = columns[-1] == len(self.columns) - 1
        return Table(f"{self.caption} (continued)", head, rows, notes=list(self.notes) if is_last else [])

    @cached_property
    def _widths(self) -> list[int]:
        """The width of each column in characters: that of its longest cell or heading after wrapping, plus a gap."""
        gap = 2
        texts_by_column = zip(self.columns, *self.rows, strict=True)
        return [min(max(map(len, texts)), MAX_UNWRAPPED_LENGTH) + gap for texts in texts_by_column]

    def heads_numbers(self, column: int) -> bool:
        """Return whether the heading of a column is aligned right, as all of its cells are."""
        return column > 0 and bool(self.rows) and all(self.is_number(column, row[column]) for row in self.rows)


@dataclass(frozen=True)
class Picture:
    """A figure that is embedded in the page.

    Attributes:
        uri: the figure as a `data:` URI.
        alt: alternative text for screen readers.
        caption: the caption below the figure.
        wide: whether the figure is as wide as the page.
    """

    uri: str
    alt: str
    caption: str
    wide: bool = False


def capitalised(text: str) -> str:
    """Return a text that begins a sentence. A key such as `algorithm.eta` keeps its spelling."""
    return text[:1].upper() + text[1:] if text.partition(" ")[0].isalpha() else text


def text_of(value: Any) -> str:
    """Format a value for readers, such as `1,234`, `1.5e-07`, `yes`, or `a, b` for a list."""
    return _formatted(value, number)


def setting_text(value: Any) -> str:
    """Format a value of a scenario like `text_of`, but without rounding, so that readers can repeat the run."""
    return _formatted(value, _exact_number)


def _exact_number(value: float) -> str:
    """Format a float without rounding. Whole numbers, infinities and NaN look the same as in `number`."""
    is_whole = value.is_integer() and abs(value) < 1e15  # `number` would round larger ones.
    return number(value) if is_whole or not math.isfinite(value) else exact_text(value)


def _formatted(value: Any, float_text: Callable[[float], str]) -> str:
    if value is None:
        return "–"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return float_text(value)
    if isinstance(value, list | tuple):
        return ", ".join(_formatted(v, float_text) for v in value)
    if isinstance(value, dict):
        return ", ".join(f"{name}: {_formatted(v, float_text)}" for name, v in value.items())
    return str(value)


def number(value: float) -> str:
    """Format a number with four significant digits, or as a whole number. NaN becomes a dash, and infinity ∞."""
    if math.isnan(value):
        return "–"
    if math.isinf(value):
        return "∞" if value > 0 else "-∞"
    is_small_integer = abs(value) < 1000 and float(value).is_integer()
    has_4_to_15_digits = 1000 <= abs(value) < 1e15  # Longer numbers are written with an exponent.
    if is_small_integer or has_4_to_15_digits:
        return f"{value:,.0f}"
    return f"{value:.4g}"


def median_with_quartiles(values: list[float]) -> str:
    """Return the median as text, with the quartiles if they differ."""
    low, middle, high = quartiles(values)
    if low == high:
        return number(middle)
    return f"{number(middle)} [{number(low)}, {number(high)}]"
