"""Fast reader for large lists of edges that contain only whole numbers."""

from __future__ import annotations

import io
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.formats.text import split_row

SHORTEST = 1 << 18
"""Smallest file size in bytes for this reader. The general reader is fast enough for smaller files.

A matrix with two or three columns is always smaller.
"""

COMMENT_LINES = re.compile(rb"(?:[ \t]*(?:[#%][^\n]*)?\r?\n)*")  # comments and empty lines
ONE_LINE = re.compile(rb"[^\n]*\n")


@dataclass(frozen=True)
class NumberTable:
    """Rows of whole numbers, and the lines above them.

    Attributes:
        above: cells of the lines above the numbers, without comments: column names, or numbers of nodes and edges.
        line: line number of the first row.
        columns: two or three columns, int64 `[rows]` each.
    """

    above: Sequence[Sequence[str]]
    line: int
    columns: Sequence[NDArray[np.int64]]


def read(data: bytes) -> NumberTable | None:
    """Return the columns of a large list of whole numbers, or None if the file is small or has other content.

    Comments and up to two lines of text, such as column names, may precede the numbers. A first row with the counts of
    nodes and edges is not recognised here, and stays a row of the table.
    """
    if len(data) < SHORTEST:
        return None
    preamble = _read_head(data)
    if preamble is None:
        return None
    first_byte = preamble.end  # of the numbers
    # The last line may have no line break.
    numbers = data[first_byte:] if data.endswith(b"\n") else data[first_byte:] + b"\n"
    columns = _columns(numbers, preamble.separator, preamble.width)
    if columns is None:
        return None
    first_line = data.count(b"\n", 0, first_byte) + 1
    return NumberTable(preamble.above, line=first_line, columns=columns)


class _Head(NamedTuple):
    """The cells of the lines above the numbers, the byte at which these end, and the form of the first row."""

    above: list[list[str]]
    end: int
    separator: str
    width: int


def _read_head(data: bytes) -> _Head | None:
    """Find the first row of whole numbers, below at most two lines of text. Return None if there is no such row."""
    line_start = 0
    header_lines = list[list[str]]()
    while len(header_lines) <= 2:
        if comments := COMMENT_LINES.match(data, line_start):
            line_start = comments.end()
        line_match = ONE_LINE.match(data, line_start)
        if line_match is None:
            return None
        line_bytes = line_match.group()
        # Quotes, and comments within a line, need the general reader.
        if b'"' in line_bytes or b"#" in line_bytes:
            return None
        text = line_bytes.decode("ascii", "replace").strip()
        separator = next((mark for mark in ";\t,|" if mark in text), None)
        cells = split_row("", text, separator)
        if len(cells) > 1 and all(map(str.isdecimal, cells)):
            # The head ends where this first row of numbers starts.
            return _Head(header_lines, end=line_start, separator=separator or " ", width=len(cells))
        header_lines.append(cells)
        line_start = line_match.end()
    return None


def _columns(body: bytes, separator: str, width: int) -> list[NDArray[np.int64]] | None:
    """Return columns of whole numbers without signs or leading zeros, or None if there is other content."""
    import pyarrow as pa
    from pyarrow import csv

    if width not in (2, 3):
        return None
    names = [str(place) for place in range(width)]
    column_types = dict.fromkeys(names, pa.int64())
    try:
        table = csv.read_csv(
            pa.BufferReader(body),
            read_options=csv.ReadOptions(column_names=names, block_size=1 << 22),
            parse_options=csv.ParseOptions(delimiter=separator, quote_char=False),
            convert_options=csv.ConvertOptions(column_types=column_types, null_values=[], check_utf8=False),
        )
    except pa.ArrowInvalid:
        return _columns_between_blanks(body, width) if separator in " \t" else None
    columns = [_int64_array(column) for column in table.columns]
    return columns if _is_written_plainly(body, columns) else None


def _int64_array(column: Any) -> NDArray[np.int64]:
    """Copy an Arrow column of int64 from its buffers, because `to_numpy` would import pandas."""
    parts = []
    for chunk in column.chunks:
        _validity, values = chunk.buffers()
        parts.append(np.frombuffer(values, np.int64, count=len(chunk), offset=8 * chunk.offset))
    return np.concatenate(parts)


def _is_written_plainly(body: bytes, columns: list[NDArray[np.int64]]) -> bool:
    """Return whether the text of these columns has no leading zeros, signs, blanks or empty lines.

    Each of them would make the text longer than its digits, separators and line ends.
    """
    n_rows = len(columns[0])
    line_end_length = 2 if b"\r\n" in body[:1000] else 1
    n_separators = len(columns) - 1
    expected_length = sum(map(_count_digits, columns)) + n_rows * (n_separators + line_end_length)
    return all(column.min() >= 0 for column in columns) and expected_length == len(body)


def _columns_between_blanks(body: bytes, width: int) -> list[NDArray[np.int64]] | None:
    """Return the `width` columns of a table of whole numbers that are separated by any number of blanks.

    Return None if the table has anything else, and so needs the general reader.
    """
    import pandas as pd

    non_digits = body.translate(None, b"0123456789")
    has_other_characters = bool(non_digits.translate(None, b" \t\r\n"))  # `translate` deletes the listed bytes.
    if has_other_characters:
        return None
    try:
        frame = pd.read_csv(io.BytesIO(body), sep=r"\s+", header=None, dtype=np.int64)
    except (ValueError, OverflowError):
        return None
    columns = [np.ascontiguousarray(frame[name].to_numpy()) for name in frame]
    # Empty lines and leading zeros need the general reader. They change the count of lines or of digits.
    is_complete = len(columns) == width and non_digits.count(b"\n") == len(frame)
    if not is_complete:
        return None
    n_written_digits = len(body) - len(non_digits)
    has_leading_zeros = sum(map(_count_digits, columns)) != n_written_digits
    return None if has_leading_zeros else columns


def _count_digits(column: NDArray[np.int64]) -> int:
    """Return the total number of digits in a column."""
    longest = len(str(column.max()))
    return len(column) + sum(int(np.count_nonzero(column >= 10**power)) for power in range(1, longest))


def distinct_numbers(ends: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    """Return the distinct numbers in some columns, in ascending order."""
    highest = int(max(end.max() for end in ends))
    # A table over all numbers is faster than sorting, unless the numbers are sparse.
    if highest > 8 * len(ends[0]) + 1000:
        return np.unique(np.concatenate(ends))
    used = np.zeros(highest + 1, dtype=bool)
    for end in ends:
        used[end] = True
    return np.flatnonzero(used)


def with_isolated_nodes(ids: NDArray[np.int64], n_nodes: int) -> NDArray[np.int64]:
    """Return `n_nodes` node numbers: those in `ids`, and the lowest unused numbers for nodes without an edge."""
    first = 0 if ids[0] == 0 else 1
    return np.union1d(ids, np.setdiff1d(np.arange(first, first + n_nodes), ids)[: n_nodes - len(ids)])


def edges_as_indices(ids: NDArray[np.int64], ends: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    """Return the edges `[m, 2]` as indices into `ids`. The columns of the result are contiguous in memory.

    `ids` are the distinct node numbers in ascending order. `ends` are the two columns with the numbers of each edge.
    """
    highest = int(ids[-1])
    ids_are_indices = ids[0] == 0 and highest == len(ids) - 1
    if ids_are_indices:
        return np.stack(ends).T

    # A table over all numbers up to the highest is faster than searching, unless it is far longer than the edge list.
    n_edges = len(ends[0])
    is_table_too_long = highest > 8 * n_edges + 1000
    if is_table_too_long:
        return np.stack([np.searchsorted(ids, end) for end in ends]).T

    index_of_id = np.zeros(highest + 1, dtype=np.int64)
    index_of_id[ids] = np.arange(len(ids))
    return np.stack([index_of_id[end] for end in ends]).T
