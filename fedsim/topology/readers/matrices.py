"""Reader for adjacency and mixing matrices, from arrays and from text tables with or without node names."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.topology.readers.listed import ListedGraph

Cells = Sequence[Sequence[str]]

NO_LINK = ("", "-", "--", ".", "?", "nan", "na", "n/a", "#n/a", "<na>", "null", "none", "inf", "+inf", "infinity", "∞")
WORDS = {
    **dict.fromkeys(NO_LINK, np.nan),
    **dict.fromkeys(("true", "yes", "x", "✓"), 1.0),
    **dict.fromkeys(("false", "no"), 0.0),
}
"""Meaning of cells that are not numbers, in lower case. Infinity means "no edge", as in csgraph of scipy."""

TOTALS = ("total", "totals", "sum", "all", "summe", "gesamt", "somme")
MAX_EDGE_LIST_WIDTH = 6  # a wider square table counts as a matrix if no other sign decides


@dataclass(frozen=True)
class TextMatrix:
    """A square matrix in a text table.

    Attributes:
        values: float64 `[n, n]`, NaN for cells without a number.
        names: names of the nodes, if the table contains them.
        has_names_on_both_sides: whether rows and columns have the same names, so that it is no list of edges.
    """

    values: NDArray[np.float64]
    names: tuple[str, ...] | None = None
    has_names_on_both_sides: bool = False


def of_matrix(file: str, matrix: Any) -> ListedGraph:
    """Return the graph of an adjacency matrix, dense or sparse.

    NaN and infinity mean "no edge", as in csgraph of scipy. If one triangle of the matrix is empty, the graph is
    undirected.

    Raises:
        InputError: the matrix is not square, or does not contain numbers.
    """
    from scipy.sparse import coo_array

    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or matrix.dtype.kind not in "biuf":
        raise InputError(f"topology {file!r}: a square matrix of numbers is needed, got {matrix.dtype} {matrix.shape}")
    entries: Any = coo_array(matrix)
    is_link = np.isfinite(entries.data) & (entries.data != 0)
    row = entries.row[is_link]
    column = entries.col[is_link]
    weights = entries.data[is_link]

    has_both_triangles = bool((row < column).any() and (row > column).any())
    lists_edges_twice = has_both_triangles and _is_symmetric(entries.shape, row, column, weights)
    is_directed = has_both_triangles and not lists_edges_twice

    is_kept = row <= column if lists_edges_twice else np.ones(len(row), bool)
    attributes = {} if (weights == 1).all() else {"weight": weights[is_kept].tolist()}
    edges = np.column_stack([row[is_kept], column[is_kept]]).astype(np.int64)
    return ListedGraph(
        file, range(matrix.shape[0]), edges, directed=is_directed, attributes=attributes, form="an adjacency matrix"
    )


def of_text(file: str, matrix: TextMatrix) -> ListedGraph:
    """Return the graph of a matrix that `find` has found in a text table."""
    listed = of_matrix(file, matrix.values)
    if matrix.names in (None, tuple(map(str, range(len(matrix.values))))):
        return listed
    return replace(listed, titles=matrix.names)


def find(file: str, cells: Cells, header: bool | None = None, accepts_2x2: bool = False) -> TextMatrix | None:
    """Return the square matrix in a table, or None if the table cannot be a matrix.

    Args:
        file: name of the file in messages.
        cells: the rows of the table.
        header: whether the first row contains names (None: detect it).
        accepts_2x2: whether to accept a 2 x 2 table of whole numbers, which could also be a list of edges.

    Raises:
        InputError: the table is meant as a matrix with names on both sides, but it is faulty or ambiguous.
    """
    # Try the whole table first, and then the part below a title, whose rows have at most one filled cell.
    title = list(takewhile(lambda row: sum(map(bool, row)) < 2, cells))
    for first_row in (0, len(title)) if title else (0,):
        table = _trimmed(cells[first_row:])
        matrix = _in_any_layout(file, table, header, accepts_2x2) if len(table) > 1 else None
        if matrix is not None:
            return matrix
    return None


def is_typical(values: NDArray[np.float64]) -> bool:
    """Return whether numbers look like an adjacency or mixing matrix, by their diagonal, symmetry, sums or values."""
    entries = np.where(np.isfinite(values), values, 0.0)
    sums = (entries.sum(axis=0), entries.sum(axis=1))
    has_constant_diagonal = np.ptp(entries.diagonal()) == 0
    is_triangular = not (np.triu(entries, 1).any() and np.tril(entries, -1).any())
    return (
        has_constant_diagonal
        or np.allclose(entries, entries.T)
        or is_triangular
        or any(np.allclose(total, 1.0) for total in sums)
        or bool(np.isin(entries, (0.0, 1.0)).all())
    )


def is_adjacency(values: NDArray[np.float64]) -> bool:
    """Return whether numbers look like an adjacency matrix: a zero diagonal, or symmetry and five or more rows."""
    entries = np.where(np.isfinite(values), values, 0.0)
    return not entries.diagonal().any() or (len(entries) > 4 and np.allclose(entries, entries.T))


def _is_symmetric(shape: tuple[int, int], row: Any, column: Any, weights: Any) -> bool:
    """Return whether the places of a matrix's entries are exactly symmetric, and their values up to rounding errors."""
    from scipy.sparse import coo_array

    pattern = coo_array((np.ones(len(row), np.int8), (row, column)), shape=shape).tocsr()
    if (pattern != pattern.T.tocsr()).nnz:
        return False
    numbers = coo_array((weights.astype(np.float64), (row, column)), shape=shape).tocsr()
    return abs(numbers - numbers.T).max() <= 1e-9 * abs(weights.astype(np.float64)).max()


def _trimmed(cells: Cells) -> Cells:
    """Return the table without the empty rows and columns that spreadsheets add at the end."""
    rows = [*cells]
    while rows and not any(rows[-1]):
        rows.pop()
    if all(len(row) <= len(rows) for row in rows):
        return rows
    n_filled_columns = max(place + 1 for row in rows for place, cell in enumerate(row) if cell)
    # At least as many columns as rows are kept, because the last column of a triangular matrix can be empty.
    return [row[: max(len(rows), n_filled_columns)] for row in rows]


def _in_any_layout(file: str, cells: Cells, header: bool | None, accepts_2x2: bool) -> TextMatrix | None:
    """Try the layouts of a matrix in turn, and return the first that fits. The arguments are those of `find`."""
    width = len(cells[-1])
    has_room_for_row_names = width > 2  # a column of names, and at least two nodes
    if has_room_for_row_names and len(cells[0]) == width - 1:
        # In files from R, the first row has no cell above the row names.
        cells = [["", *cells[0]], *cells[1:]]
    if any(len(row) != width for row in cells):
        return None
    may_have_header = header is not False
    may_lack_header = header is not True

    # 1. Rows and columns have the same names.
    if may_have_header and has_room_for_row_names and (matrix := _named_on_both_sides(file, cells, header)):
        return matrix

    # 2. Only the columns have names, or only the rows. This needs at least three nodes.
    if len(cells) != width:
        first_column = [row[0] for row in cells]
        if may_have_header and len(cells) == width + 1 and width >= 3 and _are_names(cells[0]):
            return _with_names(cells[1:], cells[0])
        if may_lack_header and width == len(cells) + 1 and len(cells) >= 3 and _are_names(first_column):
            return _with_names([row[1:] for row in cells], first_column)
        return None

    # 3. The whole table is the matrix, without names.
    values = _as_numbers(cells) if may_lack_header else None
    if values is not None:
        if not accepts_2x2 and len(values) <= 2 and not (values % 1 > 0).any():
            return None  # These may be two edges.
        return TextMatrix(values)

    # 4. The columns have names, and the rows have numbers, as R and pandas write them. The numbers name the nodes.
    row_numbers = [row[0] for row in cells[1:]]
    if may_have_header and len(row_numbers) >= 3 and _are_consecutive(row_numbers) and _are_names(cells[0][1:]):
        matrix = _with_names([row[1:] for row in cells[1:]], row_numbers)
        return matrix if matrix and is_adjacency(matrix.values) else None
    return None


def _named_on_both_sides(file: str, cells: Cells, header: bool | None) -> TextMatrix | None:
    """Return the matrix in a table whose rows and columns have the same names, in any order, or else None."""
    names = _names_of_both_sides(cells, are_declared=header is True)
    if names is None:
        return None
    rows, columns = names
    body = [row[1:] for row in cells[1:]]
    values = _as_numbers(body)
    words = [cell for row in body for cell in row if _value_of_cell(cell) is None] if values is None else []

    # Decide whether the table is meant as a matrix. From then on, each fault is an error.
    if 2 * len(words) > len(columns) * len(rows):
        return None  # This is a list of edges between names that occur in the first row and column.
    if set(columns) != set(rows) and len(columns) < 3:
        return None

    names_by_side = {"column": columns, "row": rows}
    for side, other_side in (("column", "row"), ("row", "column")):
        other_names = set(names_by_side[other_side])
        if lone_names := [name for name in names_by_side[side] if name not in other_names]:
            raise InputError(
                f"{file}: an adjacency matrix without a {other_side} for the {side} {lone_names[0]!r}. Use the same"
                " names in the first row and in the first column"
            )
    if values is None:
        problem = f"with the cell {words[0]!r}" if words else "without a number"
        raise InputError(f"{file}: an adjacency matrix {problem}. Write numbers, and leave cells without a link empty")
    if header is None and columns == rows and _may_be_weights(cells[0][0], columns, values):
        raise InputError(
            f"{file}: the first row and column may be names or weights. Add header: true if they are names, or header:"
            " false if they are weights"
        )

    values = values[:, [columns.index(name) for name in rows]]
    if len(rows) > 2 and rows[-1].lower() in TOTALS:  # as in a pivot table
        numbers = np.nan_to_num(values)
        if np.allclose(numbers[-1, :-1], numbers[:-1, :-1].sum(axis=0)):
            raise InputError(f"{file}: the row {rows[-1]!r} holds sums, and is no node. Delete this row and its column")
    return TextMatrix(values, tuple(rows), has_names_on_both_sides=True)


def _names_of_both_sides(cells: Cells, are_declared: bool) -> tuple[list[str], list[str]] | None:
    """Return the node names in the first column and in the first row of a table, or None if there are none.

    The two sides must share at least two names, and at least half of the row names. `are_declared` is for `_are_names`.
    """
    corner, *columns = cells[0]
    if _number(corner) is not None and corner.lower() not in NO_LINK:
        return None  # The corner is a weight, so the first row belongs to the matrix.
    rows = [row[0] for row in cells[1:]]

    # A single node may lack a name. But among numbers, an empty cell may be a missing weight.
    if columns == rows and len(rows) > 2 and rows.count("") == 1 and not _are_numbers(filter(None, rows)):
        columns = rows = [name or "(no name)" for name in rows]
    if not (_are_names(columns, are_declared) and _are_names(rows, are_declared)):
        return None

    # If the sides differ only in upper and lower case, both get the spelling of the rows.
    spellings = {name.lower(): name for name in rows}
    if set(columns) != set(rows) and {name.lower() for name in columns} == spellings.keys():
        columns = [spellings[name.lower()] for name in columns]

    n_common = len(set(columns) & set(rows))
    return (rows, columns) if n_common >= 2 and 2 * n_common >= len(rows) else None


def _may_be_weights(corner: str, names: list[str], values: NDArray[np.float64]) -> bool:
    """Return whether the `names` in the first row and column could instead be the weights of one more node.

    `values` is the rest of the table. This example has either two nodes named "5" and "7", or three unnamed nodes:

        -  5  7
        5  -  2
        7  2  -
    """
    # Numbers that count from 0 or 1 are names, and so are equal cells on both sides of a wide table.
    if _are_consecutive(names) or 1 + len(names) > MAX_EDGE_LIST_WIDTH:
        return False
    # Without names, the top-left cell would be on the diagonal. That fits if the whole diagonal is empty.
    has_empty_diagonal = corner.lower() in NO_LINK and bool(np.isnan(values.diagonal()).all())
    return has_empty_diagonal and _are_numbers(names)


def _are_names(cells: Sequence[str], are_declared: bool = False) -> bool:
    """Return whether cells can be node names.

    They must differ and not be empty. If all of them are numbers, these must be whole and ascending, unless the user
    has declared them as names.
    """
    if len(set(cells)) < len(cells) or not all(cells):
        return False
    if are_declared or not _are_numbers(cells):
        return True
    numbers = [float(cell) for cell in cells]
    return all(number.is_integer() for number in numbers) and numbers == sorted(numbers)


def _are_consecutive(names: list[str]) -> bool:
    """Return whether names count from 0 or from 1."""
    return any(names == [str(first + place) for place in range(len(names))] for first in (0, 1))


def _with_names(body: Cells, names: Sequence[str]) -> TextMatrix | None:
    values = _as_numbers(body)
    return None if values is None else TextMatrix(values, tuple(names))


def _as_numbers(cells: Cells) -> NDArray[np.float64] | None:
    """Return the cells as numbers, with NaN for "no link".

    The result is None if a cell has unknown text, or if all cells are placeholders for "no link", such as "-".
    """
    try:
        return np.array(cells, dtype=np.float64)
    except ValueError:
        pass  # Some cells are words.
    values = np.empty((len(cells), len(cells[0])))
    for row, line in enumerate(cells):
        for column, cell in enumerate(line):
            value = _value_of_cell(cell)
            if value is None:
                return None
            values[row, column] = value
    return None if np.isnan(values).all() else values


def _value_of_cell(cell: str) -> float | None:
    """Return a cell's number, or the value of one of the `WORDS`, or else None."""
    value_of_word = WORDS.get(cell.lower())
    return _number(cell) if value_of_word is None else value_of_word


def _are_numbers(cells: Iterable[str]) -> bool:
    return all(_number(cell) is not None for cell in cells)


def _number(cell: str) -> float | None:
    try:
        return float(cell)
    except ValueError:
        return None
