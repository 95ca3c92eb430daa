"""Detection of a text table's layout: separator, quotes, decimal point, and the line with the column names."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import chain, pairwise

from fedsim.errors import InputError, few
from fedsim.formats.text import ERRORS, SEPARATOR_LINE, decimal_point, split_row

MISSING = ("", "NaN", "nan", "NA", "N/A", "n/a", "null", "NULL", "?", *ERRORS)
"""Cells with these texts count as missing."""

ROWS = 1000
"""Number of rows at the beginning of a table that are used to detect its layout."""

SEPARATORS = ";\t|,"  # A comma comes last, because it may be a decimal comma.
NUMBER = re.compile(r"[-+−]?[$€£¥]?(\d[\d.,'’\s]*|[.,]\d+)([eE][-+]?\d+)?\s*%?|[-+]?inf", re.IGNORECASE)
MONTH = r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
DATE = re.compile(
    rf"(\d{{1,2}}([./-])\d{{1,2}}\2(\d{{4}}|\d{{2}})|\d{{4}}([./-])\d{{1,2}}\4\d{{1,2}}"
    rf"|\d{{1,2}}[ -]{MONTH}[ ,-]+(\d{{4}}|\d{{2}})|({MONTH}) \d{{1,2}},? \d{{4}})"
    r"([T ]\d{1,2}:\d{2}.*)?|\d{1,2}:\d{2}(:\d{2}(\.\d+)?)?",
    re.IGNORECASE,
)
DECIMAL_COMMA = re.compile(r"[-+−]?(\d+,(\d{1,2}|\d{4,})|0,\d+)")
DECIMAL_POINT = re.compile(r"[-+−]?(\d+\.(\d{1,2}|\d{4,})|0\.\d+)")


class _RowKind(Enum):
    """What the first row of a table is, as far as its cells show."""

    RECORD = auto()
    HEADER = auto()
    AMBIGUOUS = auto()


@dataclass(frozen=True)
class _TopCell:
    """A cell of a row that may be a header, with the column below it.

    Attributes:
        text: content of the cell.
        column: the cells below it.
        column_pattern: `NUMBER` or `DATE` if the column has such values, or None if it has text.
    """

    text: str
    column: Sequence[str]
    column_pattern: re.Pattern[str] | None

    @property
    def is_above_values(self) -> bool:
        """Whether the column has numbers or dates, and this cell is not missing."""
        return self.column_pattern is not None and self.text not in MISSING

    @property
    def is_above_text(self) -> bool:
        """Whether the column has text, and this cell is not empty."""
        return self.column_pattern is None and bool(self.text)

    @property
    def matches_column(self) -> bool:
        """Whether this cell is a number above numbers, or a date above dates."""
        return self.column_pattern is not None and bool(self.column_pattern.fullmatch(self.text))


@dataclass(frozen=True)
class Layout:
    """Layout of a text table.

    Attributes:
        n_lines_above: number of lines above the first record.
        names: names of the columns, or their numbers from 0 if the table has no header.
        separator: character between two cells. A blank means any number of blanks and tabs.
        quote: quotation mark around cells.
        decimal_mark: decimal point or comma.
        text_places: indices of the columns that stay text.
    """

    n_lines_above: int
    names: tuple[str, ...]
    separator: str
    quote: str
    decimal_mark: str
    text_places: frozenset[int]


def layout(
    file: str,
    text: str,
    *,
    header: bool | None = None,
    label: str = "",
    drop: Collection[str] = (),
    quote: str = "",
    texts: Collection[str] = (),
    whole: bool = True,
) -> Layout:
    """Return the layout of a table.

    Args:
        file: name of the file in messages.
        text: the beginning of the file.
        header: whether the first line contains the column names (None: detect it).
        label: column to predict. If the first line contains it, this line is the header.
        drop: columns that are not used as features. They are ignored when the decimal point is detected.
        quote: quotation mark around cells (default: detect it).
        texts: columns that stay text. They are ignored like those in `drop`.
        whole: whether `text` is the complete file.

    Raises:
        InputError: the layout is ambiguous, or the table has two header lines.
    """
    lines = re.split(r"\r\n|\n|\r", text)
    if not whole and len(lines) > 1:
        lines.pop()  # The last line may be incomplete.
    sample = [line for line in lines[: 2 * ROWS] if line.strip() and not SEPARATOR_LINE.fullmatch(line)]
    if not sample:
        raise InputError(f"{file}: the file has no records")
    quote = quote or _detect_quote(sample)
    separator = _detect_separator(sample, quote)
    lines_above_row, rows = _parse_rows(lines, separator, quote, whole)
    first_below_title = _first_full_row(rows)
    names, first_record = _names_and_first_record(file, rows, first_below_title, header, label)
    records = [row for row in rows[first_record:] if len(row) == len(names)]
    return Layout(
        n_lines_above=lines_above_row[first_record],
        names=names,
        separator=separator,
        quote=quote,
        decimal_mark=_decimal_separator(file, names, records, separator, {*drop, *texts}),
        text_places=frozenset(place for place, name in enumerate(names) if name.strip() in texts),
    )


def _first_full_row(rows: Sequence[Sequence[str]]) -> int:
    """Return the index of the first row with the usual width and several filled cells. The rows above are a title."""
    rows_by_width = Counter(len(row) for row in rows if any(row))
    usual_width = max(rows_by_width, key=rows_by_width.__getitem__, default=0)
    for index, row in enumerate(rows):
        n_filled = sum(map(bool, row))
        if len(row) == usual_width and n_filled > 1:
            return index
    return 0


def _detect_quote(lines: Sequence[str]) -> str:
    """Return the character around quoted cells, which is a double quote by default.

    It is a single quote if at least half of the lines have a cell in single quotes, and no line has a double quote.
    """
    single_quoted_cell = r"(^|[;\t|,])\s*'[^']*'\s*($|[;\t|,])"  # 'text' between separators or the ends of the line
    n_single_quoted = sum(bool(re.search(single_quoted_cell, line)) for line in lines)
    if 2 * n_single_quoted >= len(lines) and not any('"' in line for line in lines):
        return "'"
    return '"'


def _detect_separator(lines: Sequence[str], quote: str) -> str:
    """Return the separator: a character that occurs equally often in most lines, or else a blank, or else a comma.

    A blank is chosen if the lines have equal numbers of words. Tabs are not chosen if they only stand between groups of
    blank-separated numbers, as in `1 2 3<tab>4 5 6`.
    """
    # Quoted cells become one letter.
    masked_lines = [re.sub(f"{quote}[^{quote}]*{quote}", "q", line) for line in lines]
    mark = _most_regular_separator(masked_lines)
    are_tabs_between_groups = mark == "\t" and _has_groups_of_numbers(masked_lines)
    if mark and not are_tabs_between_groups:
        return mark
    return " " if _has_regular_words(masked_lines) else ","


def _has_groups_of_numbers(lines: Sequence[str]) -> bool:
    """Return whether many of the cells between tabs are groups of numbers. `1 2 3<tab>4 5 6` has two such groups.

    "Many" means at least half as many groups as there are lines.
    """
    three_or_more_numbers = r"\s*[-+.\d]+( +[-+.\d]+){2,}\s*"
    cells = [cell for line in lines for cell in line.split("\t")]
    n_groups = sum(bool(re.fullmatch(three_or_more_numbers, cell)) for cell in cells)
    return 2 * n_groups >= len(lines)


def _has_regular_words(lines: Sequence[str]) -> bool:
    """Return whether blanks split about 90% of the lines into the same number of words, which is more than one.

    The first line must have several words too, or it would name a single column of texts.
    """
    lines_by_width = Counter(len(line.split()) for line in lines)
    usual_width = max(lines_by_width, key=lines_by_width.__getitem__)
    has_several_words = usual_width > 1 and len(lines[0].split()) > 1
    n_agreeing = lines_by_width[usual_width]
    n_lines_without_header = len(lines) - 1
    return has_several_words and 10 * n_agreeing >= 9 * n_lines_without_header


def _most_regular_separator(lines: Sequence[str]) -> str:
    """Return the likeliest separator among the characters `SEPARATORS`, or an empty string if most lines have none.

    A separator occurs equally often in most lines. If several characters do so about equally well, the first two lines
    decide, since they include the header.
    """
    scores = dict[str, float]()
    usual_counts = dict[str, int]()
    for mark in SEPARATORS:
        scores[mark], usual_counts[mark] = _regularity(mark, lines)
    best_score = max(scores.values())
    if best_score == 0:
        return ""
    nearly_best = [mark for mark in SEPARATORS if scores[mark] >= 0.9 * best_score]

    def n_regular_top_lines(mark: str) -> int:
        return sum(line.count(mark) == usual_counts[mark] for line in lines[:2])

    # A character may occur inside a cell of every record, as in `A|B`. Unlike the separator, it is not in the header.
    return max(nearly_best, key=n_regular_top_lines)


def _regularity(separator: str, lines: Sequence[str]) -> tuple[float, int]:
    """Return `(score, usual_count)` for a possible separator. `usual_count` is its most frequent count per line.

    The score is the share of lines with exactly this count, or 0 if most lines lack the character. A bonus for the
    first line can raise it above 1.
    """
    n_lines_by_count = Counter(line.count(separator) for line in lines if separator in line)
    # Of equally frequent counts, the largest one is taken.
    usual_count = max(n_lines_by_count, key=lambda count: (n_lines_by_count[count], count), default=0)
    n_lines_with_separator = n_lines_by_count.total()
    if 2 * n_lines_with_separator < len(lines):
        return 0.0, usual_count
    n_regular = n_lines_by_count[usual_count]
    # The first line decides between equally good candidates, because column names rarely contain separators.
    if lines[0].count(separator) == usual_count:
        n_regular += 1
    return n_regular / len(lines), usual_count


def _parse_rows(
    lines: Sequence[str], separator: str, quote: str, is_whole_file: bool
) -> tuple[list[int], list[list[str]]]:
    """Parse up to `ROWS` rows. Return the index of the line at which each row starts, and the rows.

    A quoted cell may span lines. The first list has one more entry, for the row that would follow.
    """
    if separator == " ":
        # Each line is one row, whose cells are separated by blanks.
        rows = [split_row("", line, None) if line.strip() else [] for line in lines[:ROWS]]
        return list(range(len(rows) + 1)), rows
    reader = csv.reader(lines, delimiter=separator, quotechar=quote, skipinitialspace=True)
    start_lines = [0]
    rows = list[list[str]]()
    for row in reader:
        start_lines.append(reader.line_num)
        rows.append([cell.strip() for cell in row])
        if len(rows) == ROWS:
            return start_lines, rows
    # If the text is only the beginning of the file, its last row may end inside a quoted cell. This row is left out,
    # provided that two rows remain: a header and a record.
    if is_whole_file or len(rows) < 3:
        return start_lines, rows
    return start_lines[:-1], rows[:-1]


def _names_and_first_record(
    file: str, rows: Sequence[Sequence[str]], top: int, header: bool | None, label: str
) -> tuple[tuple[str, ...], int]:
    """Return the names of the columns, and the index of the first record.

    Args:
        file: name of the file in messages.
        rows: the first rows of the file.
        top: index of the first row with the usual width. This row is either the header or the first record.
        header: whether the table has a header, according to the user (None: detect it).
        label: the column to predict. Its name helps to detect the header.
    """
    first_row = rows[top]
    below = [row for row in rows[top + 1 :] if len(row) == len(first_row) and any(row)]
    kind_by_cells = _kind_of_first_row(first_row, below)
    numbers_as_names = tuple(map(str, range(len(first_row))))
    if header is False:
        return numbers_as_names, top

    # A shorter row above may be the header, unless the first full row looks like one itself.
    short_header = _short_header(rows[:top], full_width=len(first_row))
    if short_header is not None and kind_by_cells is not _RowKind.HEADER:
        return _padded_names(file, short_header, [first_row, *below]), top

    if header is None:
        if not _is_header(file, first_row, below, label, kind_by_cells):
            return numbers_as_names, top
        _refuse_second_header(file, first_row, below)

    # The first full row is the header, so the records start below it.
    # `numpy.savetxt` writes the header as a comment.
    return tuple(name.removeprefix("# ") for name in first_row), top + 1


def _short_header(rows_above: Sequence[Sequence[str]], full_width: int) -> Sequence[str] | None:
    """Return the last row that is not empty, if it has several filled cells but is shorter than a full row."""
    last_row = next((row for row in reversed(rows_above) if any(row)), [])
    n_filled = sum(map(bool, last_row))
    return last_row if len(last_row) < full_width and n_filled > 1 else None


def _refuse_second_header(file: str, header_row: Sequence[str], below: Sequence[Sequence[str]]) -> None:
    """Raise an InputError if the first row below the header is a header, too."""
    if len(below) > 1 and _is_second_header(below[0], below[1:]):
        raise InputError(
            f"{file}: the table has two header lines ({few(map(repr, header_row), 5)}; then"
            f" {few(map(repr, below[0]), 5)}). Keep one line with names of columns."
        )


def _padded_names(file: str, names: Sequence[str], records: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Pad a header that has fewer cells than the records with empty names, or raise an InputError."""
    width = len(records[0])
    n_unnamed = width - len(names)

    # If the lines of the records end in separators, the cells after the last name are empty.
    cells_after_last_name = [cell for row in records for cell in row[len(names) :]]
    if not any(cells_after_last_name):
        return (*names, *[""] * n_unnamed)

    # R writes a unique label at the start of each row. Its header has no cell for them, not even an empty one.
    first_cells = [row[0] for row in records]
    has_row_labels = len(set(first_cells)) == len(first_cells)
    header_starts_with_name = bool(names[0])
    if n_unnamed == 1 and has_row_labels and header_starts_with_name:
        return ("", *names)
    raise InputError(
        f"{file}: row 1 has {width} cells under {len(names)} names. Put double quotes around cells that contain a"
        " separator, or give every column a name."
    )


def _is_header(
    file: str, first: Sequence[str], below: Sequence[Sequence[str]], label: str, kind_by_cells: _RowKind
) -> bool:
    """Return whether the first row is a header rather than a record.

    There are two clues. `kind_by_cells` says what the row's cells look like. `label` is the name or the number of the
    column to predict.

    Raises:
        InputError: the row could be either.
    """
    is_label_in_first_row = label in first
    is_label_a_number = label.isdecimal()
    first_row_names_label = is_label_in_first_row and not is_label_a_number

    # 1. A row is the header if it has the label's name and no row below does, even if its cells look like values.
    if first_row_names_label and not any(label in row for row in below):
        return True

    # 2. Otherwise the cells decide, if they can.
    if kind_by_cells is not _RowKind.AMBIGUOUS:
        return kind_by_cells is _RowKind.HEADER

    # 3. Otherwise the label decides, if it can:
    #                in the first row    not in the first row
    #     a name     header              error
    #     a number   error               record, because columns are only numbered if they have no names
    if first_row_names_label:
        return True
    if is_label_a_number and not is_label_in_first_row:
        return False
    raise InputError(
        f"data.header: the first line of {file.removeprefix('data.file: ')}, {few(map(repr, first), 5)}, may"
        " hold names of columns or a record. Set header: true if these are names, or header: false."
    )


def _pattern_of_column(cells: Sequence[str]) -> re.Pattern[str] | None:
    """Return the pattern that most cells of a column match, `DATE` or `NUMBER`, or None for text."""
    present = [cell for cell in cells if cell not in MISSING]
    for pattern in (DATE, NUMBER):
        n_matching = sum(bool(pattern.fullmatch(cell)) for cell in present)
        if 2 * n_matching > len(present):
            return pattern
    return None


def _kind_of_first_row(first: Sequence[str], below: Sequence[Sequence[str]]) -> _RowKind:
    """Tell a header from a record, by comparing the cells of the first row with the columns below."""
    if not below:
        return _RowKind.HEADER
    cells = _top_cells(first, below)
    above_values = [cell for cell in cells if cell.is_above_values]  # Values are numbers or dates.
    text_recurs = [cell.text in cell.column for cell in cells if cell.is_above_text]

    # 1. The row has only text.
    if not above_values:
        is_record = _is_word_row_a_record(text_recurs, n_rows_below=len(below))
        return _RowKind.RECORD if is_record else _RowKind.HEADER

    # 2. A word above a column of numbers or dates is a name.
    if not all(cell.matches_column for cell in above_values):
        return _RowKind.HEADER

    # 3. Names rarely occur again in their column, equal each other, or are dates. These are signs of a record.
    has_duplicates = len(set(first)) < len(first)
    has_date = any(cell.column_pattern is DATE for cell in above_values)
    if any(text_recurs) or has_duplicates or has_date:
        return _RowKind.RECORD

    # 4. The numbers of the row may still be names, such as indices or years.
    return _kind_of_numeric_row([cell.text for cell in above_values])


def _top_cells(row: Sequence[str], below: Sequence[Sequence[str]]) -> list[_TopCell]:
    """Return each cell of `row` together with its column in the rows `below`."""
    columns = zip(*below, strict=True)
    return [_TopCell(text, column, _pattern_of_column(column)) for text, column in zip(row, columns, strict=False)]


def _is_word_row_a_record(recurs: Sequence[bool], n_rows_below: int) -> bool:
    """Return whether a first row of only words is a record. `recurs` says which of them occur again in their columns.

    At least half of the words must recur, and at least three rows must follow.
    """
    return any(recurs) and 2 * sum(recurs) >= len(recurs) and n_rows_below > 2


def _kind_of_numeric_row(numbers: Sequence[str]) -> _RowKind:
    """Tell a header from a record by the numbers in a row.

    - Record: a number is fractional, negative, or smaller than the one before it.
    - Header: the numbers increase, and look like years (2019, 2020) or indices (0, 1, 2).
    - Ambiguous: all other rows.
    """
    if not all(re.fullmatch(r"\d+(\.0)?", cell) for cell in numbers):
        return _RowKind.RECORD
    distinct_steps = {int(float(right)) - int(float(left)) for left, right in pairwise(numbers)}
    if any(step < 0 for step in distinct_steps):
        return _RowKind.RECORD
    has_repeated_number = 0 in distinct_steps
    if len(numbers) < 2 or has_repeated_number:
        return _RowKind.AMBIGUOUS
    # pandas names columns 0, 1, 2 by default, and many tables use years as column names.
    are_years = all(1800 <= float(number) <= 2100 for number in numbers)
    are_evenly_spaced = len(distinct_steps) == 1
    # Any two numbers are evenly spaced, so two only count as indices if they start at 0.
    are_indices = are_evenly_spaced and (len(numbers) > 2 or float(numbers[0]) == 0)
    if are_years or are_indices:
        return _RowKind.HEADER
    return _RowKind.AMBIGUOUS


def _is_second_header(row: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Return whether a row is a second header: it has words wherever the rows below have numbers or dates.

    Missing cells are ignored. A single word is not enough.
    """
    above_values = [cell for cell in _top_cells(row, below) if cell.is_above_values]
    are_all_words = not any(cell.matches_column for cell in above_values)
    return are_all_words and len(above_values) >= 2


def _decimal_separator(
    file: str, names: Sequence[str], records: Sequence[Sequence[str]], separator: str, drop: Collection[str]
) -> str:
    """Return the decimal separator of the numeric columns."""
    columns = _numeric_columns(names, records, drop)
    if separator != ",":
        _refuse_mixed_decimal_marks(file, columns)
    return decimal_point(file, chain.from_iterable(columns.values()), separator)


def _numeric_columns(
    names: Sequence[str], records: Sequence[Sequence[str]], drop: Collection[str]
) -> dict[str, list[str]]:
    """Return the cells of the numeric columns by name, without missing cells and without blanks inside the cells.

    A column counts as numeric if at least 90% of its filled cells look like numbers. Those in `drop` are left out.
    """
    columns = dict[str, list[str]]()
    for name, cells in zip(names, zip(*records, strict=True), strict=False):
        present = [cell for cell in cells if cell not in MISSING]
        n_numbers = sum(bool(NUMBER.fullmatch(cell)) for cell in present)
        if name not in drop and 10 * n_numbers >= 9 * len(present):
            columns[name] = ["".join(cell.split()) for cell in present]
    return columns


def _refuse_mixed_decimal_marks(file: str, columns: dict[str, list[str]]) -> None:
    """Raise an error if one cell has a decimal comma, and another one a decimal point."""
    with_comma = _first_match(DECIMAL_COMMA, columns)
    with_point = _first_match(DECIMAL_POINT, columns)
    if with_comma is None or with_point is None:
        return
    comma, comma_column = with_comma
    point, point_column = with_point
    raise InputError(
        f"{file}: {comma!r} in column {comma_column!r} has a decimal comma, but {point!r} in column"
        f" {point_column!r} has a decimal point. Write all numbers in the same way, or drop one of the columns."
    )


def _first_match(pattern: re.Pattern[str], columns: dict[str, list[str]]) -> tuple[str, str] | None:
    """Return the first cell that matches a pattern and the name of its column, or None."""
    for name, cells in columns.items():
        for cell in cells:
            if pattern.fullmatch(cell):
                return cell, name
    return None
