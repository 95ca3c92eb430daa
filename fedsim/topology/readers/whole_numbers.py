"""Reads large lists of edges that contain only whole numbers with pyarrow, which is over ten times as fast."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.formats.text import separator, split_row
from fedsim.topology.readers import headers
from fedsim.topology.readers.headers import Header
from fedsim.topology.readers.listed import ListedGraph, check_stated_node_count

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


def edge_list(file: str, data: bytes, header: bool | None) -> ListedGraph | None:
    """Return the graph of a large list of whole numbers, with the same result as `edge_lists.edge_list`.

    The result is None for other files, and in unclear cases, which the general reader must decide. `header` is the
    user's setting, or None to detect it.
    """
    table = read(data)
    head = None if table is None else _header(table, header)
    if table is None or head is None:
        return None
    above, first_line, columns = table.above, table.line, table.columns
    named_columns = headers.node_columns_by_name(head.columns)
    # The first of three columns may number the edges if the names are unknown, or if it never repeats a value.
    has_unknown_names = head.columns and not named_columns
    if len(columns) > 2 and (has_unknown_names or len(np.unique(columns[0])) == len(columns[0])):
        return None
    if has_unknown_names and (1, 0) in headers.paired_columns(head.columns):
        return None

    # Without a header above the numbers, their first row may be one, such as `10 15` for 10 nodes and 15 edges.
    n_nodes = head.n_nodes
    if not above and (header or (header is None and len(columns) == 2 and _begin_with_counts(file, columns))):
        n_nodes = int(columns[0][0])
        above = [[str(column[0]) for column in columns]]
        first_line += 1
        columns = [column[1:] for column in columns]

    source, target = named_columns or (0, 1)
    ids, ends = np.unique(np.concatenate([columns[source], columns[target]]), return_inverse=True)
    check_stated_node_count(file, n_nodes, len(ids))
    if n_nodes is not None:
        linked_ids, ids = ids, _with_isolated_nodes(ids, n_nodes)
        ends = np.searchsorted(ids, linked_ids)[ends]
    # Names are texts, unless each equals its index. A range then saves one string per node.
    names = range(len(ids)) if ids[0] == 0 and ids[-1] == len(ids) - 1 else list(map(str, ids.tolist()))
    attribute_places = [place for place in range(len(columns)) if place not in (source, target)]
    is_konect = data.startswith(b"%")
    return ListedGraph(
        file,
        names,
        ends.reshape(2, -1).T,
        attributes={head.columns[place] if head.columns else "weight": columns[place] for place in attribute_places},
        usual_cost="cost" if head.columns or is_konect else "weight",
        lines=range(first_line, first_line + len(columns[0])),
        notes=headers.header_note(file, above, header),
        form=headers.describe_format(head.columns, source, target),
    )


def _header(table: NumberTable, setting: bool | None) -> Header | None:
    """Return the header in the lines above a table's numbers, or None if their meaning is unclear.

    Three forms are accepted: no line; one or two lines with a count each, the first that of the nodes (`10`); or one
    line that names every column (`source target`), and does not begin with edge ids.
    """
    lines = table.above
    if not lines:
        return Header()
    if setting is False or len(lines) > 2:
        return None
    if all(map(headers.is_single_count, lines)):
        return Header(n_rows=len(lines), n_nodes=int(lines[0][0]))
    names = lines[0]
    if len(lines) > 1 or len(names) != len(table.columns):
        return None
    if names[0].lower() in headers.ID_COLUMN_NAMES or any(map(headers.is_number, names)):
        return None
    return Header(n_rows=1, columns=names)


def _begin_with_counts(file: str, columns: Sequence[NDArray[np.int64]]) -> bool:
    """Collect the facts on two columns from which `headers.are_counts` decides."""
    a, b = (int(column[0]) for column in columns)
    sources, targets = (column[1:] for column in columns)
    # With counts, NumPy sorts instead of hashing, which is several times as fast here.
    ids, _ = np.unique(np.concatenate([sources, targets]), return_counts=True)
    new_ids = {node for node in (a, b) if node not in ids}
    span = max(a, b, int(ids[-1])) - min(a, b, int(ids[0])) + 1
    return headers.are_counts(
        file,
        (a, b),
        n_nodes=len(ids),
        n_edges=len(sources),
        pair_occurs_below=bool((((sources == a) & (targets == b)) | ((sources == b) & (targets == a))).any()),
        would_leave_gap=len(ids) + len(new_ids) < span,
        both_are_nodes=not new_ids,
    )


def read(data: bytes) -> NumberTable | None:
    """Return the columns of a large list of whole numbers, or None if the file is small or has other content.

    Comments and up to two lines of text, such as column names, may precede the numbers. A first row with the counts of
    nodes and edges is not recognised here, and stays a row of the table.
    """
    if len(data) < SHORTEST:
        return None
    head = _read_head(data)
    if head is None:
        return None
    # The last line may have no line break.
    body = data[head.end :] if data.endswith(b"\n") else data[head.end :] + b"\n"
    if head.is_aligned:  # Arrow needs exactly one separator between cells.
        body = b"\n".join(head.separator.encode().join(line.split()) for line in body.splitlines()) + b"\n"
    columns = _columns(body, head.separator, head.width)
    if columns is None:
        return None
    n_head_lines = data.count(b"\n", 0, head.end)
    return NumberTable(head.above, line=n_head_lines + 1, columns=columns)


class _Head(NamedTuple):
    """The part of a file above the numbers, and the form of the first row of numbers."""

    above: list[list[str]]  # the cells of its lines, without comments
    end: int  # the byte at which the numbers start
    separator: str
    width: int  # number of columns
    is_aligned: bool  # whether several blanks pad the cells


def _read_head(data: bytes) -> _Head | None:
    """Find the first row of whole numbers, below at most two lines of text. Return None if there is no such row."""
    search_start = 0
    header_lines = list[list[str]]()
    while len(header_lines) <= 2:
        line = _next_content_line(data, search_start)
        if line is None:
            return None
        line_bytes = line.group()
        # Quotes, and comments within a line, need the general reader.
        if b'"' in line_bytes or b"#" in line_bytes:
            return None
        text = line_bytes.decode("ascii", "replace").strip()
        mark = separator([text])
        cells = split_row("", text, mark)
        if len(cells) > 1 and all(map(str.isdecimal, cells)):
            # The head ends where this first row of numbers starts.
            mark = mark or " "
            is_aligned = mark.isspace() and line_bytes.rstrip(b"\r\n") != mark.join(cells).encode()
            return _Head(header_lines, line.start(), mark, len(cells), is_aligned)
        header_lines.append(cells)
        search_start = line.end()
    return None


def _next_content_line(data: bytes, start: int) -> re.Match[bytes] | None:
    """Return the first complete line from the byte `start` on that is neither empty nor a comment, or None."""
    skipped = COMMENT_LINES.match(data, start)
    return ONE_LINE.match(data, skipped.end() if skipped else start)


def _columns(body: bytes, mark: str, width: int) -> list[NDArray[np.int64]] | None:
    """Return the `width` columns of a table of whole numbers, or None if it needs the general reader.

    This reader takes two or three columns, and numbers without signs or leading zeros.
    """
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
            parse_options=csv.ParseOptions(delimiter=mark, quote_char=False),
            convert_options=csv.ConvertOptions(column_types=column_types, null_values=[], check_utf8=False),
        )
    except pa.ArrowInvalid:
        return None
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
    """Return whether `body`, the text of these columns, has no leading zeros, signs, blanks or empty lines.

    The test computes how long the text would be if the parsed values were written plainly. For example, the row (7, 12)
    needs 5 bytes with its separator and line end. If the file has `007,12`, it is longer.
    """
    if any(column.min() < 0 for column in columns):
        return False  # `_count_digits` is only right for values that are not negative.
    n_rows = len(columns[0])
    n_digits = sum(map(_count_digits, columns))
    separators_per_row = len(columns) - 1
    line_end_length = 2 if b"\r\n" in body[:1000] else 1  # The start of the text shows which line ends it uses.
    plain_length = n_digits + n_rows * (separators_per_row + line_end_length)
    return plain_length == len(body)


def _count_digits(column: NDArray[np.int64]) -> int:
    """Return the total number of digits in a column."""
    most_digits = len(str(column.max()))
    # Every number has one digit, and one more for each of 10, 100, ... that it reaches.
    return len(column) + sum(int(np.count_nonzero(column >= 10**power)) for power in range(1, most_digits))


def _with_isolated_nodes(ids: NDArray[np.int64], n_nodes: int) -> NDArray[np.int64]:
    """Fill up the ascending node numbers `ids` to `n_nodes` numbers, with the lowest unused ones.

    Numbers count from 1, unless `ids` has 0. For example, `[2, 5]` and 4 nodes give `[1, 2, 3, 5]`.
    """
    first = 0 if ids[0] == 0 else 1
    unused = np.setdiff1d(np.arange(first, first + n_nodes), ids)
    n_isolated = n_nodes - len(ids)
    return np.union1d(ids, unused[:n_isolated])
