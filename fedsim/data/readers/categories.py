"""Categories of text columns. Errors and notes report columns that rather contain numbers, dates or names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.readers.csv_layout import DATE
from fedsim.errors import InputError

# Numbers with currency signs, separators of thousands or a percent sign.
NUMBER = re.compile(r"[-+]?[$€£¥]?(\d{1,3}([.,'’\s]\d{3})+|\d+)([.,]\d+)?([eE][-+]?\d+)?\s*[%$€£¥]?")
WITH_UNIT = re.compile(r"[-+]?\d+([.,]\d+)?\s*([^\W\d_][^\d,;]*\d?)")
TOTAL = re.compile(
    r"(grand[ -]?|sub-?)?(totale?s?|sums?|averages?|mean|summe|gesamt|insgesamt|mittelwert|somme|moyenne|suma)\s*:?",
    re.IGNORECASE,
)
MAX_LEVELS = 1000
"""A text column with more distinct values than this is an identifier rather than a feature."""

Levels = tuple[list[str], NDArray[np.int64]]


def levels_of(values: NDArray[Any]) -> tuple[Sequence[Any], NDArray[np.int64]]:
    """Return the distinct values of a column in sorted order, and for each cell the index of its value (-1 if missing).

    Objects are compared as text. The running time is linear in the number of cells, even with many distinct values.
    """
    if values.dtype.kind != "O":
        levels, codes = np.unique(values, return_inverse=True)
        return levels.tolist(), codes.reshape(-1).astype(np.int64)
    cells = values.tolist()
    # Each distinct cell is converted to text only once.
    text_by_cell = {cell: str(cell) for cell in dict.fromkeys(cells) if cell is not None}
    levels = sorted(set(text_by_cell.values()))
    code_by_level = {level: code for code, level in enumerate(levels)}
    code_by_cell = {cell: code_by_level[text] for cell, text in text_by_cell.items()}
    code_by_cell[None] = -1
    return levels, np.fromiter(map(code_by_cell.__getitem__, cells), np.int64, len(cells))


def categories(key: str, values: NDArray[Any], name: str, remedy: str) -> Levels:
    """Return the categories of a text column, in the form of `levels_of`.

    Raises:
        InputError: the column contains objects other than text, or numbers or dates in a format that fedsim cannot
            read.
    """
    _refuse_other_than_text(key, values, name, remedy)
    levels, codes = levels_of(values)
    _refuse_numbers(key, levels, codes, name)
    _refuse_units_and_dates(key, levels, codes, name)
    return list(levels), codes


def remarks(key: str, levels: Sequence[str], codes: NDArray[np.int64]) -> list[str]:
    """Return a note if a text column has many categories for its number of records, such as names or dates."""
    count = len(levels)
    records = int((codes >= 0).sum())
    is_mostly_unique = count >= 4 and 3 * count >= 2 * records
    has_many_rare_values = count >= 50 and 5 * count >= records
    if is_mostly_unique or has_many_rare_values:
        return [
            f"data: text column {key!r} has {count} different values in {records} records, and each value becomes an"
            f" input. If it names records or days, leave it out: data.drop: [{key}]"
        ]
    return []


def total_row(columns: Mapping[str, NDArray[Any]]) -> list[str]:
    """Return a note if the last record looks like a row of totals from a spreadsheet."""
    for values in columns.values():
        if len(values) > 2 and values.dtype.kind == "O":
            last = values[-1]
        else:
            last = None
        if isinstance(last, str) and TOTAL.fullmatch(last) and np.count_nonzero(values == last) == 1:
            return [f"data: the last record begins with {last!r} and may be a total. If so, delete it from the file"]
    return []


def _refuse_other_than_text(key: str, values: NDArray[Any], name: str, remedy: str) -> None:
    """Raise an error if a column that is not numeric contains anything but text, such as dates or bytes."""
    if values.dtype.kind != "O":
        kinds = {}
    else:
        kinds = dict.fromkeys(map(type, values.tolist()))
    other_types = [kind.__name__ for kind in kinds if not issubclass(kind, str | None)]
    if values.dtype.kind != "O" or other_types:
        if values.dtype.kind == "M":
            content = "dates"
        elif other_types:
            content = other_types[0]
        else:
            content = values.dtype
        if content == "bytes":
            advice = "Save the file as text in UTF-8 (in Excel: CSV UTF-8)"
        else:
            advice = remedy
        raise InputError(f"data {name!r}: column {key!r} contains {content}, but inputs are numbers or text. {advice}")


def _refuse_numbers(key: str, levels: Sequence[str], codes: NDArray[np.int64], name: str) -> None:
    """Raise an error if most cells of a text column are numbers.

    Such a column was read as text because of a few other cells or separators of thousands. Columns that mix whole
    numbers with many words contain names, such as 1, 2, 3 and G, and are accepted.
    """
    is_number = np.array([bool(NUMBER.fullmatch(level)) for level in levels], bool)
    if 2 * is_number.sum() <= len(levels):
        return
    numbers = [level for level, number in zip(levels, is_number, strict=True) if number]
    # The oddest number has the most characters besides digits and points, such as separators of thousands.
    oddest_number = max(numbers, key=lambda level: len(re.sub(r"[\d.]", "", level)), default="")
    word_records = np.flatnonzero((codes >= 0) & ~is_number[codes])
    has_few_words = 0 < 10 * len(word_records) <= len(codes)
    if not oddest_number.isdecimal() or has_few_words:
        if len(word_records):
            record = int(word_records[0])
        else:
            record = int(np.argmax(codes == levels.index(oddest_number)))
        raise InputError(f"data {name!r}: column {key!r} holds numbers, but {levels[codes[record]]!r} in record"
                         f" {record} is not a number. Correct it, or drop the column")  # fmt: skip


def _refuse_units_and_dates(key: str, levels: Sequence[str], codes: NDArray[np.int64], name: str) -> None:
    """Raise an error for quantities with units and for dates. Otherwise, each value would become a separate feature."""
    if 2 * sum(bool(DATE.fullmatch(level)) for level in levels) > len(levels):
        date = next(level for level in levels if DATE.fullmatch(level))
        raise InputError(f"data {name!r}: column {key!r} contains dates such as {date!r}, but inputs are numbers or"
                         f" categories. Leave it out with drop: [{key}], or convert it to numbers")  # fmt: skip
    quantities = [match for level in levels if (match := WITH_UNIT.fullmatch(level))]
    units = {quantity[2].strip() for quantity in quantities}
    if len(levels) < 3 or len(quantities) < len(levels) or len(units) > 1:
        return
    # A few whole quantities, such as "36 months" and "60 months", are categories.
    has_decimals = any(quantity[1] for quantity in quantities)
    if has_decimals or len(levels) > 12 or 2 * len(levels) > len(codes):
        raise InputError(f"data {name!r}: column {key!r} has numbers with a unit, such as {levels[0]!r}. Remove the"
                         f" unit, or leave the column out with drop: [{key}]")  # fmt: skip
