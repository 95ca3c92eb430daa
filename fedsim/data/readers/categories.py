"""Categories of text columns. Errors and notes report columns that rather contain numbers, dates or names."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.notes import Note
from fedsim.data.readers.csv_layout import DATE
from fedsim.data.secret import are_secret
from fedsim.errors import InputError
from fedsim.formats.text import AMBIGUOUS_NUMBER, two_spellings
from fedsim.system.kept_rules import current_rules

# Numbers with currency signs, separators of thousands or a percent sign.
NUMBER = re.compile(r"[-+]?[$€£¥]?(\d{1,3}([.,'’\s]\d{3})+|\d+)([.,]\d+)?([eE][-+]?\d+)?\s*[%$€£¥]?")
NEGATIVE_AMOUNT = re.compile(r"\([\d.,]+[.,]\d+\)|[\d.,]+[.,]\d+-")  # as accountants write it
PLAIN_NUMBER = re.compile(r"[-+]?(\d{1,15}(\.\d*)?|\.\d+)")  # Longer whole numbers may become equal as floats.
WITH_UNIT = re.compile(r"[-+]?\d+([.,]\d+)?\s*([^\W\d_][^\d,;]*\d?)")
TOTAL = re.compile(
    r"(grand[ -]?|sub-?)?(totale?s?|sums?|averages?|mean|summe|gesamt|insgesamt|mittelwert|somme|moyenne|suma)\s*:?",
    re.IGNORECASE,
)
MAX_LEVELS = 1000
"""A text column with more distinct values than this is an identifier rather than a feature."""
DROP = "problem.data.drop"  # In a remedy, it only lists the further columns to drop.

Levels = tuple[list[str], NDArray[np.int64]]


def levels_of(values: NDArray[Any]) -> tuple[Sequence[Any], NDArray[np.int64]]:
    """Return the distinct values of a column in sorted order, and for each cell the index of its value (-1 if missing).

    For the texts `["b", None, "a", "b"]`, the result is `["a", "b"]` and `[1, -1, 0, 1]`.
    """
    if _are_small_indices(values):
        return _levels_of_indices(values)
    if values.dtype.kind == "O":
        return _levels_of_objects(values.tolist())
    levels, codes = np.unique(values, return_inverse=True)
    return levels.tolist(), codes.reshape(-1).astype(np.int64)


def _levels_of_objects(cells: list[Any]) -> Levels:
    """Return the distinct texts of Python objects in sorted order, and each cell's index among them (-1 for None).

    For speed, only the distinct cells are converted to text and sorted. Each cell then needs just one lookup.
    """
    distinct_cells = [cell for cell in dict.fromkeys(cells) if cell is not None]
    levels = sorted({str(cell) for cell in distinct_cells})
    index_of_level = {level: index for index, level in enumerate(levels)}

    index_of_cell = {cell: index_of_level[str(cell)] for cell in distinct_cells}
    index_of_cell[None] = -1
    return levels, np.fromiter(map(index_of_cell.get, cells), np.int64, count=len(cells))


def _are_small_indices(values: NDArray[Any]) -> bool:
    """Return whether all values are integers from 0 and below their count, as numbers of classes or clients are."""
    if values.dtype.kind not in "iu" or not values.size:
        return False
    return int(values.min()) >= 0 and int(values.max()) < values.size


def _levels_of_indices(indices: NDArray[Any]) -> tuple[list[int], NDArray[np.int64]]:
    """Return the distinct values of small non-negative integers, and each cell's index among them, without sorting.

    For `[3, 0, 3]`, the result is `[0, 3]` and `[1, 0, 1]`.
    """
    is_level = np.zeros(int(indices.max()) + 1, bool)
    is_level[indices] = True
    rank_by_value = is_level.cumsum(dtype=np.int64) - 1
    return np.flatnonzero(is_level).tolist(), rank_by_value[indices.reshape(-1)]


def categories(key: str, values: NDArray[Any], name: str, remedy: str, advice_on_codes: str = "") -> Levels:
    """Return the categories of a text column, in the form of `levels_of`.

    The errors end with `remedy` if the column has no text, and with `advice_on_codes` if its text looks like values.

    Raises:
        InputError: the column contains objects other than text, or numbers or dates in a format that fedsim cannot
            read.
    """
    _refuse_other_than_text(key, values, name, remedy)
    levels, codes = levels_of(values)
    try:
        _refuse_misread_numbers(key, levels, codes, name)
        _refuse_units_and_dates(key, levels, codes, name)
    except InputError as error:
        raise InputError(f"{error}{advice_on_codes}").with_remedy(error.remedy) from None
    return list(levels), codes


def declared_categories(key: str, values: NDArray[Any], name: str) -> Levels:
    """Return the categories of a column of texts or numbers, whatever they look like. Numbers are sorted by size."""
    if values.dtype.kind not in "fiub":
        _refuse_other_than_text(key, values, name, remedy="Convert it to text")
        levels, codes = levels_of(values)
        return list(levels), codes
    is_present = ~np.isnan(values)
    codes = np.full(len(values), -1)
    numbers, codes[is_present] = levels_of(values[is_present])
    return [str(int(number)) if float(number).is_integer() else repr(number) for number in numbers], codes


def as_numbers_if_distinct(values: NDArray[Any]) -> NDArray[Any]:
    """Return codes that were read as text as numbers, unless one is a word, or two become equal, as 1.1 and 1.10 do.

    The codes of a CSV file then have the same order as those of a file with numeric columns.
    """
    if _non_text_content(values) is not None:
        return values
    levels, codes = levels_of(values)
    numbers = [_plain_number(level) for level in levels]
    if None in numbers or len(set(numbers)) < len(numbers):
        return values
    return np.array([*numbers, np.nan])[codes]  # The code -1 selects the appended NaN.


def places_among(known: Sequence[str], levels: Sequence[str]) -> NDArray[np.int64]:
    """Return the index of each of the `levels` among the `known` categories, or -1 if it is not one of them.

    Another file may spell a number differently, such as 1.0, 1,0 or True for 1. This counts if only one category has
    its value. All records of one of the files may also end in a full stop, as those of UCI's `adult.test` do, unless
    they are secret.
    """
    for with_stop, without in () if are_secret() else ((levels, known), (known, levels)):
        if all(text.endswith(".") for text in with_stop) and not any(text.endswith(".") for text in without):
            known = [text.removesuffix(".") for text in known]
            levels = [text.removesuffix(".") for text in levels]
    by_text = {category: place for place, category in enumerate(known)}
    numbers = [*map(_value_of, known)]
    counts = Counter(numbers)
    by_number = {number: place for place, number in enumerate(numbers) if number is not None and counts[number] == 1}
    return np.array([by_text.get(level, by_number.get(_value_of(level), -1)) for level in levels], np.int64)


def unique_spellings(classes: Sequence[str], cells: Iterable[str]) -> dict[str, str]:
    """Return the text of each numeric class whose distinct `cells` are a single one, if it differs from its name."""
    texts_by_number: dict[float, list[str]] = {}
    for text in cells:
        texts_by_number.setdefault(_plain_number(text), []).append(text)
    texts = {name: texts_by_number.get(_plain_number(name), []) for name in classes if PLAIN_NUMBER.fullmatch(name)}
    return {name: own[0] for name, own in texts.items() if len(own) == 1 and own[0] != name}


def _value_of(text: str) -> Any:
    if not AMBIGUOUS_NUMBER.fullmatch(text):  # The comma of 1,000 may separate thousands.
        text = text.replace(",", ".")
    return {"false": 0.0, "true": 1.0}.get(text.lower(), _plain_number(text))


def _plain_number(text: str) -> Any:
    return float(text) if PLAIN_NUMBER.fullmatch(text) else None


def remarks(key: str, levels: Sequence[str], n_records: int) -> list[str]:
    """Return a note if the text column `key` has so many categories that it may contain names or dates.

    `levels` are its categories, and `n_records` is the number of its cells that have a value. The note needs at least
    4 categories with at most 1.5 records each on average, or at least 50 categories with at most 5 records each.
    """
    n_levels = len(levels)
    is_mostly_unique = n_levels >= 4 and 3 * n_levels >= 2 * n_records
    has_many_rare_values = n_levels >= 50 and 5 * n_levels >= n_records
    if is_mostly_unique or has_many_rare_values:
        subject = f"data: text column {key!r} has"
        effect = f"and each value becomes an input. If it names records or days, leave it out: data.drop: [{key}]"
        text = f"{subject} {n_levels} different values in {n_records} records, {effect}"
        return [Note(text, f"{subject} many different values, {effect}")]
    return []


def remarks_on_spellings(names: Sequence[str], meaning: str) -> list[str]:
    """Return a note if two names differ only in letter case. `meaning` says what they are, such as "classes"."""
    pair = two_spellings(names)
    if not pair:
        return []
    advice = "write them alike if they are one"
    return [
        Note(
            f"data: {pair[0]!r} and {pair[1]!r} are two {meaning}; {advice}",
            f"data: two {meaning} only differ in letter case; {advice}",
        )
    ]


def remarks_on_numbers(key: str, levels: Sequence[str], advice_on_codes: str) -> list[str]:
    """Return a note if most of the categories that `categories` has accepted look like numbers."""
    words = [level for level in levels if not NUMBER.fullmatch(level)]
    are_long_identifiers = all(map(str.isdecimal, levels))
    if 2 * len(words) >= len(levels) or are_long_identifiers:
        return []
    example = words[0] if words else next(level for level in levels if not level.isdecimal())
    fact = f"data: column {key!r} has numbers and text"
    advice = f"If it has amounts, correct or empty these cells{advice_on_codes}"
    text = f"{fact} such as {example!r}, so each of its {len(levels)} values is a category. {advice}"
    return [Note(text, f"{fact}, so each of its values is a category. {advice}", doubt="mixed_column")]


def total_row(columns: Mapping[str, NDArray[Any]]) -> list[str]:
    """Return a note if the last record looks like a row of totals from a spreadsheet."""
    for values in columns.values():
        if len(values) <= 2 or values.dtype.kind != "O":
            continue
        last = values[-1]
        names_a_total = isinstance(last, str) and TOTAL.fullmatch(last)
        if names_a_total and np.count_nonzero(values == last) == 1:
            doubt = "may be a total. If so, delete it from the file"
            return [
                Note(
                    f"data: the last record begins with {last!r} and {doubt}",
                    f"data: the last record {doubt}",
                    doubt="total_row",
                )
            ]
    return []


def _refuse_other_than_text(key: str, values: NDArray[Any], name: str, remedy: str) -> None:
    """Raise an error if a column that is not numeric contains anything but text, such as dates or bytes."""
    content = _non_text_content(values)
    if content is None:
        return
    advice = "Save the file as text in UTF-8 (in Excel: CSV UTF-8)" if content == "bytes" else remedy
    error = InputError(f"data {name!r}: column {key!r} contains {content}, but inputs are numbers or text. {advice}")
    raise error.with_remedy({DROP: [key]} if values.dtype.kind == "M" else {})


def has_plain_objects(values: NDArray[Any]) -> bool:
    """Return whether a column has objects that are all text, numbers or missing, and none such as lists or bytes."""
    return values.dtype.kind == "O" and all(issubclass(kind, str | Real | None) for kind in set(map(type, values.flat)))


def _non_text_content(values: NDArray[Any]) -> str | np.dtype[Any] | None:
    """Return what a column contains instead of text, for an error message, or None if all filled cells are text.

    Text must come as an array of Python objects. Any other array is described as "dates" or by its dtype. For objects,
    the result is the type name of the first cell that is neither text nor None, such as "bytes".
    """
    if values.dtype.kind == "M":
        return "dates"
    if values.dtype.kind != "O":
        return values.dtype
    cell_types = dict.fromkeys(map(type, values.tolist()))
    return next((kind.__name__ for kind in cell_types if not issubclass(kind, str | None)), None)


def _refuse_misread_numbers(key: str, levels: Sequence[str], codes: NDArray[np.int64], name: str) -> None:
    """Raise an error if a text column was meant as numbers: most of its distinct values (`levels`) look like one.

    Such a column was read as text because of a few words, or because of a format that the reader cannot parse, such as
    separators of thousands. `codes` has each record's index in `levels`, or -1 for a missing cell.
    """
    is_number = np.array([bool(NUMBER.fullmatch(level)) for level in levels], bool)
    may_have_amounts = is_number.any() and not current_rules().amounts_are_categories
    n_amounts = sum(bool(NEGATIVE_AMOUNT.fullmatch(level)) for level in levels) if may_have_amounts else 0
    are_mostly_numbers = is_number.sum() + n_amounts > len(levels) / 2
    if not are_mostly_numbers:
        return
    numbers = [level for level, number in zip(levels, is_number, strict=True) if number]
    most_formatted = _most_formatted(numbers)  # such as "$1,250" rather than "7"
    word_codes = np.flatnonzero(~is_number)  # A word is any level that is no number.
    word_records = np.flatnonzero(np.isin(codes, word_codes))

    may_be_long_identifiers = len(word_records) == 0 and most_formatted.isdecimal()
    are_plain = most_formatted.replace(".", "").isdecimal()
    has_many_words = len(word_records) > len(codes) / 10 and not n_amounts
    may_be_mixed_codes = are_plain and has_many_words and any(map(str.isdecimal, numbers))  # as 428, 250.83 and V57
    if may_be_long_identifiers or may_be_mixed_codes:
        return

    # The error shows the first word, or else the number with the most formatting.
    if len(word_records):
        record = int(word_records[0])
    else:
        marks = [re.sub(r"[-+\d]", "", number) for number in numbers]  # A sign is never the cause.
        code = max(range(len(marks)), key=lambda code: (len(marks[code].replace(".", "")), len(marks[code])))
        record = int(np.argmax(codes == code))
    raise InputError(
        f"data {name!r}: column {key!r} holds numbers, but {levels[codes[record]]!r} in record {record} is not a"
        " number. Correct it, or drop the column"
    )


def _most_formatted(numbers: Sequence[str]) -> str:
    """Return the first of these texts that has the most characters besides digits and points."""
    return max(numbers, key=lambda number: len(re.sub(r"[\d.]", "", number)), default="")


def _refuse_units_and_dates(key: str, levels: Sequence[str], codes: NDArray[np.int64], name: str) -> None:
    """Raise an error for quantities with units and for dates. Otherwise, each value would become a separate feature."""
    dates = [level for level in levels if DATE.fullmatch(level)]
    if 2 * len(dates) > len(levels):
        raise InputError(
            f"data {name!r}: column {key!r} contains dates such as {dates[0]!r}, but inputs are numbers or"
            f" categories. Leave it out with drop: [{key}], or convert it to numbers"
        ).with_remedy({DROP: [key]})
    if _are_quantities(levels, n_records=len(codes)):
        raise InputError(
            f"data {name!r}: column {key!r} has numbers with a unit, such as {levels[0]!r}. Remove the"
            f" unit, or leave the column out with drop: [{key}]"
        )


def _are_quantities(levels: Sequence[str], n_records: int) -> bool:
    """Return whether the distinct texts of a column are measurements with one common unit, rather than categories."""
    fewest_measurements = 3
    most_categories = 12
    # "1.5 kg" gives (".5", "kg"), and "2 kg" gives (None, "kg").
    decimals_and_units = [match.groups() for level in levels if (match := WITH_UNIT.fullmatch(level))]
    units = {unit.strip() for _, unit in decimals_and_units}
    all_have_same_unit = len(decimals_and_units) == len(levels) and len(units) == 1
    if len(levels) < fewest_measurements or not all_have_same_unit:
        return False
    # A few whole quantities that repeat, such as "36 months" and "60 months", are categories.
    has_decimals = any(decimals for decimals, _ in decimals_and_units)
    rarely_repeat = len(levels) > n_records / 2
    return has_decimals or len(levels) > most_categories or rarely_repeat
