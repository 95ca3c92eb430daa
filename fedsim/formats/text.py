"""Reads text tables of various programs, with different encodings, line ends, separators and number formats."""

from __future__ import annotations

import codecs
import csv
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

from fedsim.errors import InputError

ERRORS = ("#N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NUM!", "#NAME?")
"""The texts that spreadsheets write for a formula without a value."""

UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
SEPARATORS = ";\t|,"  # In this order of preference, since a comma may be a decimal comma.
_LINES_TO_FIND_SEPARATOR = 1000  # Only the first lines of a table decide on its separator.
SEPARATOR_LINE = re.compile(r'"?sep=.?"?')  # tells Excel the separator
TUPLE = r"\((?:[^()]|\((?:[^()]|\([^()]*\))*+\))*+\)"  # Products of graphs have nested ones, such as ((0, 1), 2).
ENCLOSED_TEXT = re.compile(rf'"[^"]*"|\{{.*\}}|{TUPLE}')  # Separators within these parts are ignored.
# A name in quotes, a tuple or a dictionary in the format of networkx, or a word.
FIELD = re.compile(rf'"((?:[^"]|"")*)"|(\{{.*\}}|{TUPLE})|([^\s,"{{][^\s,]*)')
_QUOTED_OR_TUPLE_CELL = re.compile(rf'"[^"]*"|(?:^|(?<=,))\s*({TUPLE})\s*(?=,|$)')
# `#` starts a comment, but not in `Node#1`, `Node #1` and `#N/A`.
NO_COMMENT = rf"(?<=\S)#|(?<=\s)#(?=\d)|{'|'.join(map(re.escape, ERRORS))}"
COMMENT = re.compile(rf'((?:[^"#]|"[^"]*"|{NO_COMMENT})*+)#.*')
# A comment line, or one whose quoted cells may contain line breaks.
_LINE = re.compile(r'( *[#%].*|(?:(?<![^\s,;|])"[^"]*+(?:""[^"]*+)*"(?![^\s,;|])|.)*)\n')
NUMBER = re.compile(r"[-+]?(\d{1,3}([.,' ]\d{3})+|\d+)([.,]\d*)?([eE][-+]?\d+)?")

AMBIGUOUS_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")  # The mark in 1,234 may start decimals or group digits.
Row = tuple[int, list[str]]  # line number and cells


def utf8(data: bytes) -> bytes:
    """Return a file's content. Text in UTF-16 or with a byte order mark, as Windows saves it, becomes plain UTF-8.

    Raises:
        UnicodeDecodeError: the file has the mark of UTF-16, but is not valid UTF-16.
    """
    if data.startswith(UTF16):
        return data.decode("utf-16").encode()
    return data.removeprefix(codecs.BOM_UTF8)


def decoded(data: bytes, name: str) -> str:
    """Return the text of a file, whose lines then end in `\\n`.

    Raises:
        InputError: the text is neither UTF-8 nor UTF-16 with a byte order mark.
    """
    try:
        text = utf8(data).decode()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InputError(
            f"{name}:{line}: this is not UTF-8 text (byte 0x{error.object[error.start]:02x}). Save the file as UTF-8"
            " (in Excel: CSV UTF-8)"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


@contextmanager
def long_cells() -> Iterator[None]:
    """Let the module `csv` read cells of any length in this context."""
    limit = csv.field_size_limit(2**31 - 1)
    try:
        yield
    finally:
        csv.field_size_limit(limit)


@long_cells()
def rows(file: str, text: str, allows_pipes: bool = False, keep_empty: bool = False) -> list[Row]:
    """Return the rows of a text table. Cells are separated by `;`, tab or `,`, or else by blanks.

    `#` starts a comment, and `%` a comment line. Names that contain a separator must be in double quotes. The returned
    numbers have a decimal point and no thousands separators.

    Args:
        file: name of the file, for error messages.
        text: its content.
        allows_pipes: whether `|` may be the separator.
        keep_empty: whether to return empty rows, and empty columns at the end, too.

    Raises:
        InputError: a quote is not closed, or the number format is ambiguous.
    """
    lines = _content_lines(text)
    delimiter = separator_of_names([line for _, line in lines], allows_pipes)
    table = [(number, split_row(f"{file}:{number}", line, delimiter)) for number, line in lines]
    if not keep_empty:
        table = _without_empty_cells(table)
    return _with_plain_numbers(file, table, delimiter)


def plain_text(text: str) -> str:
    """Return a text with composed accents, ordinary blanks, and line ends of one character."""
    text = unicodedata.normalize("NFC", text).replace("\r\n", "\n")
    return text.replace("\N{NO-BREAK SPACE}", " ").replace("\N{NARROW NO-BREAK SPACE}", " ")


def _content_lines(text: str) -> list[tuple[int, str]]:
    """Return the numbered lines of a text, without comments, empty lines, and the line `sep=` of Excel."""
    text = plain_text(text)
    whole_lines = _LINE.findall(f"{text}\n") if '"' in text else text.split("\n")
    numbers = accumulate((line.count("\n") + 1 for line in whole_lines), initial=1)
    lines = [(number, line) for number, line in zip(numbers, map(without_comment, whole_lines), strict=False) if line]
    if not lines:
        return []
    _, first_line = lines[0]
    return lines[1:] if SEPARATOR_LINE.fullmatch(first_line) else lines


def _with_plain_numbers(file: str, table: list[Row], delimiter: str | None) -> list[Row]:
    """Return a table whose numbers have a decimal point and no thousands separators."""
    all_cells = [cell for _, cells in table for cell in cells]
    # These characters can separate thousands, as in 1,000 or 1 000 or 1'000. The comma can also be a decimal mark.
    may_need_conversion = any("," in cell or " " in cell or "'" in cell for cell in all_cells)
    if not may_need_conversion:
        return table
    decimal_mark = decimal_point(file, all_cells, delimiter)
    return [(number, [_plain_number(cell, decimal_mark) for cell in cells]) for number, cells in table]


def _without_empty_cells(table: list[Row]) -> list[Row]:
    """Return a table without empty rows, and without empty columns at its right end. Spreadsheets write both."""
    table = [(number, cells) for number, cells in table if any(cells)]
    # Remove the last cell of every row as long as all these cells are empty.
    while table and all(len(cells) > 1 and not cells[-1] for _, cells in table):
        table = [(number, cells[:-1]) for number, cells in table]
    return table


def records(file: str, text: str, needed: Collection[str]) -> list[tuple[int, dict[str, str]]]:
    """Return the line number and the cells by column name of each row. A title above the column names is ignored.

    Column names are converted to lower case, with `_` instead of blanks.

    Args:
        file: name of the file, for error messages.
        text: its content.
        needed: required columns, which identify the line with the column names.

    Raises:
        InputError: a row has more cells than there are column names, or `rows` raises it.
    """
    table = rows(file, text)
    header_index, names = _find_header(table, needed)
    named_rows = []
    for number, cells in table[header_index + 1 :]:
        refuse_surplus(f"{file}:{number}", cells, names)
        padded = cells + [""] * (len(names) - len(cells))
        named_rows.append((number, {name: cell for name, cell in zip(names, padded, strict=False) if name}))
    return named_rows


def _find_header(table: list[Row], needed: Collection[str]) -> tuple[int, list[str]]:
    """Return the index and the column names of the first row that has all `needed` names, or else of the first row."""
    names_by_row = [["_".join(cell.lower().split()) for cell in cells] for _, cells in table]
    for index, names in enumerate(names_by_row):
        if set(needed) <= set(names):
            return index, names
    return 0, (names_by_row[0] if table else [])


def refuse_surplus(where: str, cells: Sequence[str], names: Sequence[str]) -> None:
    """Raise an error if a row has more cells than there are column names, since a number or a name was split."""
    if any(cells[len(names) :]):
        raise InputError(
            f"{where}: this row has {len(cells)} cells, but there are {len(names)} column names ({', '.join(cells)})."
            " Put names with separators or blanks into double quotes, and write numbers without thousands separators"
        )


def separator(lines: Sequence[str], marks: str = SEPARATORS) -> str | None:
    """Return that of the `marks` which separates the cells of a table or a graph, or None if only blanks can.

    A mark must occur in at least half of the lines. The best one occurs equally often in most of them. The caller has
    removed the text in which separators do not count, such as that within quotes.
    """
    scores = dict[str, float]()
    n_regular_top_lines = dict[str, int]()
    most_lines = 0
    for mark in marks:
        counts = [line.count(mark) for line in lines]
        n_lines_by_count = Counter(filter(None, counts))
        if not n_lines_by_count or 2 * n_lines_by_count.total() < len(lines):
            continue
        if mark == "," and n_lines_by_count.total() < most_lines:  # These are decimal commas.
            continue
        most_lines = max(most_lines, n_lines_by_count.total())
        n_regular, usual_count = max((n_lines, count) for count, n_lines in n_lines_by_count.items())
        # The first line counts twice, because column names rarely contain separators.
        scores[mark] = (n_regular + (counts[0] == usual_count)) / len(lines)
        n_regular_top_lines[mark] = counts[:2].count(usual_count)
    if not scores:
        return None

    # A character may occur inside a cell of every record, as in `A|B`, but then it is not in the header. So the first
    # two lines decide between about equally good candidates.
    nearly_best = [mark for mark, score in scores.items() if score >= 0.9 * max(scores.values())]
    best = max(nearly_best, key=n_regular_top_lines.__getitem__)
    if best != "\t":
        return best
    # Tabs may only stand between groups of blank-separated numbers, as in `1 2 3<tab>4 5 6`.
    three_or_more_numbers = r"\s*[-+.\d]+( +[-+.\d]+){2,}\s*"
    n_groups = sum(bool(re.fullmatch(three_or_more_numbers, cell)) for line in lines for cell in line.split("\t"))
    return best if 2 * n_groups < len(lines) else None


def separator_of_names(lines: Sequence[str], allows_pipes: bool = False) -> str | None:
    """Return the `separator` of lines whose cells may be names of nodes, tuples or dictionaries."""
    # The edge lists of the KONECT collection begin with two integers, and mix blanks and tabs.
    if lines and re.match(r"\d+ +\d+\s", lines[0]):
        return None
    sample = [ENCLOSED_TEXT.sub("q", line) for line in lines[:_LINES_TO_FIND_SEPARATOR]]
    return separator(sample, SEPARATORS if allows_pipes else SEPARATORS.replace("|", ""))


def split_row(where: str, line: str, delimiter: str | None) -> list[str]:
    """Return the cells of a line. Without a delimiter, blanks separate them.

    `where` names the file and the line in errors.

    Raises:
        InputError: a quote that is not closed.
    """
    if delimiter == ",":
        line = with_quoted_tuples(line)
    if delimiter:
        return [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))]
    # A name in quotes, a dictionary or a tuple may contain blanks.
    may_have_blanks_in_cells = any(opening in line for opening in '"{(')
    if may_have_blanks_in_cells:
        return _split_with_enclosed_cells(where, line)
    words = [word.strip(",") for word in line.split()]
    return [word for word in words if word]


def with_quoted_tuples(line: str) -> str:
    """Return a line of CSV in which the cells that are tuples, such as (0, 1), have quotes."""

    def in_quotes(cell: re.Match[str]) -> str:
        return '"' + cell[1].replace('"', '""') + '"' if cell[1] else cell[0]

    return _QUOTED_OR_TUPLE_CELL.sub(in_quotes, line) if "(" in line else line


def split_names(line: str, delimiter: str | None = None, most: int | None = None) -> list[str]:
    """Split a line without quotes at a delimiter or at blanks, but keep tuples whole. Empty cells are left out.

    With `most`, the rest of the line after that number of cells is one further cell.
    """
    mark = re.escape(delimiter) if delimiter else r"\s"
    cells = list(re.finditer(rf"(?:{TUPLE}|[^\s{mark}])[^{mark}]*", line))
    rest = [line[cells[most].start() :]] if most is not None and len(cells) > most else []
    return [cell[0].strip() for cell in cells[:most]] + rest


def _split_with_enclosed_cells(where: str, line: str) -> list[str]:
    """Split a line at blanks and commas, but keep a name in quotes, a dictionary or a tuple as one cell."""
    cells = []
    unread = line
    while unread:
        field = FIELD.match(unread)
        if field is None:
            raise InputError(f"{where}: cannot be read from here: {unread!r}")
        quoted, python_literal, word = field.groups()
        if quoted is not None:
            cells.append(quoted.replace('""', '"'))
        else:
            cells.append(python_literal or word)
        unread = unread[field.end() :].lstrip(", \t\r\f\v")
    return cells


def decimal_point(file: str, cells: Iterable[str], delimiter: str | None) -> str:
    """Return the decimal mark of a table, "." or ",".

    Unambiguous numbers, such as 1,5, decide first, and a point wins if both marks occur. Without such numbers, the
    cells' delimiter decides: after a semicolon, 1,250 has a decimal comma. The default is a point.

    Raises:
        InputError: a number such as 1,250 may be 1250 or 1.25, and the other numbers do not decide.
    """
    proven_marks, ambiguous_number_by_mark = evidence_of_decimal_marks(cells)
    if proven_marks:
        return "," if proven_marks == {","} else "."
    # Countries with decimal commas separate their cells by semicolons, and may separate thousands by points.
    if delimiter == ";" and "," in ambiguous_number_by_mark:
        return ","
    possible_thousands_mark = "." if delimiter == ";" else ","
    if possible_thousands_mark in ambiguous_number_by_mark:
        ambiguous = ambiguous_number_by_mark[possible_thousands_mark]
        raise InputError(
            f"{file}: {ambiguous!r} may be {re.sub('[.,]', '', ambiguous)} or {ambiguous.replace(',', '.')}. Write"
            " numbers without thousands separators"
        )
    return "."


def evidence_of_decimal_marks(cells: Iterable[str]) -> tuple[set[str], dict[str, str]]:
    """Return what the numbers among the cells reveal about the decimal mark, "." or ",".

    The first result has the marks that are certainly decimal marks, such as the comma of 1,5. The second maps a mark to
    a number in which it could also separate thousands, such as `{",": "1,234"}`.
    """
    proven_marks = set[str]()
    ambiguous_number_by_mark = dict[str, str]()
    for cell in cells:
        if ("," in cell or "." in cell) and NUMBER.fullmatch(cell):
            last_mark = "," if cell.rfind(",") > cell.rfind(".") else "."
            if AMBIGUOUS_NUMBER.fullmatch(cell):  # as in 1,234
                ambiguous_number_by_mark[last_mark] = cell
            elif cell.count(last_mark) == 1:  # as in 1,5 or 1.234,5
                proven_marks.add(last_mark)
            elif last_mark == ",":  # as in 1,234,567
                # Several commas separate thousands, so the decimal mark is the point. Several points are not taken as
                # evidence: a cell such as 192.168.100.200 need not be a number.
                proven_marks.add(".")
    return proven_marks, ambiguous_number_by_mark


def _plain_number(cell: str, decimal_mark: str) -> str:
    """Return a number in Python's format: with the decimal mark ",", "1.234,5" becomes "1234.5". Other cells stay."""
    if not NUMBER.fullmatch(cell):
        return cell
    parts = re.fullmatch(_number_pattern(decimal_mark), cell)
    if parts is None:
        return cell
    integer, decimals, exponent = parts.groups()
    number = re.sub(r"[^-+\d]", "", integer)  # without the thousands marks
    if decimals is not None:
        number += f".{decimals}"
    return number + (exponent or "")


def _number_pattern(decimal_mark: str) -> str:
    """Return the pattern of a number, with three groups: the integer part, the decimals and the exponent.

    With the decimal mark ",", the groups of "-1.234,5e3" are "-1.234", "5" and "e3". The last two are optional.
    """
    thousands_marks = "[.' ]" if decimal_mark == "," else "[,' ]"
    grouped_digits = r"[1-9]\d{0,2}(?:" + thousands_marks + r"\d{3})+"
    integer_pattern = rf"([-+]?(?:{grouped_digits}|\d+))"
    decimals_pattern = rf"(?:[{decimal_mark}](\d*))?"
    exponent_pattern = "([eE].*)?"
    return integer_pattern + decimals_pattern + exponent_pattern


def whole_names(names: Iterable[str]) -> dict[str, str]:
    """Map each name to its cleaned spelling. If all names are whole numbers, "1.0" becomes "1".

    pandas and NumPy write whole numbers as 1.0. If all names consist only of digits, they stay as they are, so that
    "007" keeps its zeros.
    """
    unchanged = {name: name for name in names}
    if all(name.isdecimal() for name in unchanged):
        return unchanged
    try:
        numbers = {name: float(name) for name in unchanged}
    except ValueError:
        return unchanged
    # From 2^53 on, a float cannot tell neighbouring integers apart.
    are_exact_integers = all(number.is_integer() and abs(number) < 2**53 for number in numbers.values())
    if not are_exact_integers:
        return unchanged
    return {name: str(int(number)) for name, number in numbers.items()}


def two_spellings(names: Iterable[Any], ignores_inner_blanks: bool = False) -> tuple[str, str] | None:
    """Return the first two names that differ only in case, outer blanks or similar details, if there are any."""
    first_spellings = dict[str, str]()
    for name in map(str, names):
        normalised = unicodedata.normalize("NFKC", name).casefold().strip(" .")
        if ignores_inner_blanks:
            normalised = "".join(normalised.split())
        if normalised in first_spellings:
            return first_spellings[normalised], name
        first_spellings[normalised] = name
    return None


def without_comment(line: str) -> str:
    """Return a line without its `#` comment and its outer blanks. A line that begins with `%` becomes empty."""
    match = COMMENT.match(line) if "#" in line else None
    before_comment = match[1] if match else line
    # Tabs are not stripped, because they may separate empty cells.
    content = before_comment.strip(" ")
    return "" if content.startswith("%") else content


def no_formula(cell: Any) -> Any:
    """Return a cell of a CSV file, with an apostrophe before a text that a spreadsheet would read as a formula."""
    is_formula = isinstance(cell, str) and cell[:1] in ("=", "+", "-", "@", "\t", "\r")
    return f"'{cell}" if is_formula else cell
