"""Reader for adjacency and mixing matrices, from arrays and from text tables with or without node names."""

from __future__ import annotations

from collections.abc import Sequence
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


def find(file: str, cells: Cells, header: bool | None = None, accepts_2x2: bool = False) -> TextMatrix | None:
    """Return the square matrix in a table, or None if the table cannot be a matrix.

    Args:
        file: name of the file in messages.
        cells: the rows of the table.
        header: whether the first row contains names (None: detect it).
        accepts_2x2: whether to accept a 2 x 2 table of whole numbers, which could also be a list of edges.

    Raises:
        InputError: the names of the rows and columns differ.
    """
    n_title_rows = len(list(takewhile(_may_be_title, cells)))
    # Try the whole table first, and then the part below the title.
    first_rows = (0, n_title_rows) if n_title_rows else (0,)
    for first_row in first_rows:
        table = _trimmed(cells[first_row:])
        matrix = _matrix_with_or_without_names(file, table, header, accepts_2x2) if len(table) > 1 else None
        if matrix is not None:
            return matrix
    return None


def _trimmed(cells: Cells) -> Cells:
    """Return the table without the empty rows and columns that spreadsheets add at the end.

    At least as many columns as rows are kept, because the last column of a triangular matrix can be empty.
    """
    rows = [*cells]
    while rows and not any(rows[-1]):
        rows.pop()
    if all(len(row) <= len(rows) for row in rows):
        return rows
    n_columns = max(len(rows), *map(_length_without_empty_end, rows))
    return [row[:n_columns] for row in rows]


def _length_without_empty_end(row: Sequence[str]) -> int:
    """Return the number of cells up to the last one that is not empty."""
    return max((place + 1 for place, cell in enumerate(row) if cell), default=0)


def _may_be_title(row: Sequence[str]) -> bool:
    """Return whether a row has fewer than two cells that are not empty, like a line of a title."""
    n_filled_cells = sum(1 for cell in row if cell)
    return n_filled_cells < 2


def _matrix_with_or_without_names(file: str, cells: Cells, header: bool | None, accepts_2x2: bool) -> TextMatrix | None:
    """Return the matrix in a table, or None. Its rows, its columns, both or neither may have names.

    `header` says whether the first row has names (None: unknown). A 2 x 2 table of whole numbers may also be a list of
    two edges, so it only counts as a matrix with `accepts_2x2`.
    """
    width = len(cells[-1])
    has_room_for_row_names = width > 2  # a column of names, and at least two nodes
    if has_room_for_row_names and len(cells[0]) == width - 1:
        # In files from R, the first row has no cell above the row names.
        cells = [["", *cells[0]], *cells[1:]]
    if any(len(row) != width for row in cells):
        return None

    may_have_header = header in (True, None)
    if may_have_header and has_room_for_row_names:
        named = _named_on_both_sides(file, cells, header)
        if named is not None:
            return named

    is_square = len(cells) == width
    if not is_square:
        return _named_on_one_side(cells, header)

    may_lack_header = header in (False, None)
    values = _as_numbers(cells) if may_lack_header else None
    if values is not None:  # The whole table is the matrix, without names.
        is_ambiguous = not accepts_2x2 and _may_be_two_edges(values)
        return None if is_ambiguous else TextMatrix(values)

    return _with_row_numbers(cells) if may_have_header else None


def _may_be_two_edges(values: NDArray[np.float64]) -> bool:
    """Return whether a square array has at most two rows and no fractions, so that its rows may be edges."""
    return len(values) <= 2 and not (values % 1 > 0).any()


def _named_on_one_side(cells: Cells, header: bool | None) -> TextMatrix | None:
    """Return a matrix of at least three nodes in which only the columns, or only the rows, have names, or None.

    `header` says whether the first row has names (None: unknown).
    """
    n_rows = len(cells)
    width = len(cells[0])
    first_column = [row[0] for row in cells]
    may_have_header = header is not False
    may_lack_header = header is not True

    has_extra_row = n_rows == width + 1 and width >= 3
    if has_extra_row and may_have_header and _are_names(cells[0]):
        return _with_names(cells[1:], cells[0])
    has_extra_column = width == n_rows + 1 and n_rows >= 3
    if has_extra_column and may_lack_header and _are_names(first_column):
        return _with_names([row[1:] for row in cells], first_column)
    return None


def _with_row_numbers(cells: Cells) -> TextMatrix | None:
    """Return the adjacency matrix in a table with column names and row numbers, as R and pandas write it, or None.

    The table must be square, and needs at least three nodes. The row numbers become the names of the nodes.
    """
    row_numbers = [row[0] for row in cells[1:]]
    if len(row_numbers) < 3:
        return None
    column_names = cells[0][1:]
    if not (_are_consecutive(row_numbers) and _are_names(column_names)):
        return None
    matrix = _with_names([row[1:] for row in cells[1:]], row_numbers)
    return matrix if matrix and is_adjacency(matrix.values) else None


def _with_names(body: Cells, names: Sequence[str]) -> TextMatrix | None:
    """Return the numbers in `body` as a matrix with these node names, or None if the cells are no matrix."""
    values = _as_numbers(body)
    return None if values is None else TextMatrix(values, tuple(names))


def _are_consecutive(names: list[str]) -> bool:
    """Return whether names count from 0 or from 1."""
    return any(names == [str(first + place) for place in range(len(names))] for first in (0, 1))


def _named_on_both_sides(file: str, cells: Cells, header: bool | None) -> TextMatrix | None:
    """Return the matrix in a table whose rows and columns have the same names, in any order, or else None.

    `header` is None unless the user has said whether the first row has names.

    Raises:
        InputError: the table is meant as such a matrix, but it is faulty or ambiguous.
    """
    names = _names_of_both_sides(cells, are_declared=header is True)
    if names is None:
        return None
    row_names, column_names = names
    body = [row[1:] for row in cells[1:]]
    values = _as_numbers(body)
    text_cells = _unknown_words(body) if values is None else []
    if not _is_meant_as_matrix(row_names, column_names, n_text_cells=len(text_cells)):
        return None

    # The table is meant as a matrix, so from here on each fault is an error.
    _refuse_other_names(file, row_names, column_names)
    if values is None:
        raise _no_numbers_error(file, text_cells)
    if header is None and column_names == row_names:
        _refuse_names_like_weights(file, corner=cells[0][0], names=column_names, values=values)
    columns_in_order_of_rows = [column_names.index(name) for name in row_names]
    matrix = TextMatrix(values[:, columns_in_order_of_rows], tuple(row_names), has_names_on_both_sides=True)
    _refuse_totals(file, matrix)
    return matrix


def _no_numbers_error(file: str, text_cells: list[str]) -> InputError:
    """Return the error for a matrix that has cells with unknown text, or that has no number at all."""
    problem = f"with the cell {text_cells[0]!r}" if text_cells else "without a number"
    return InputError(f"{file}: an adjacency matrix {problem}. Write numbers, and leave cells without a link empty")


def _is_meant_as_matrix(row_names: list[str], column_names: list[str], n_text_cells: int) -> bool:
    """Return whether a table is meant as a matrix, so that its faults are errors.

    The caller has found that the rows and columns share some names, but perhaps not all. `n_text_cells` counts the
    other cells that have unknown text instead of a number.
    """
    is_mostly_text = 2 * n_text_cells > len(column_names) * len(row_names)
    if is_mostly_text:
        return False  # The table is a list of edges between names that occur in the first row and column.
    if {*column_names} == {*row_names}:
        return True
    # Some names differ. A table with at least three named columns still counts as a matrix, with faulty names.
    return len(column_names) >= 3


def _refuse_names_like_weights(file: str, corner: str, names: list[str], values: NDArray[np.float64]) -> None:
    """Raise an error if the first row and column of a matrix could be weights just as well as names.

    This needs a top-left cell (`corner`) that is empty or means "no link", and so may be the first diagonal entry.
    """
    if corner.lower() in NO_LINK and _may_be_weights(names, values):
        raise InputError(
            f"{file}: the first row and column may be names or weights. Add header: true if they are names, or header:"
            " false if they are weights"
        )


def _names_of_both_sides(cells: Cells, are_declared: bool) -> tuple[list[str], list[str]] | None:
    """Return the node names in the first column and in the first row of a table, or None if there are none.

    The two sides must share at least two names, and at least half of the row names. If they differ only in upper and
    lower case, both get the spelling of the rows. A single node without a name is called "(no name)".
    """
    corner, *column_names = cells[0]
    if _is_weight(corner):
        return None  # The first row belongs to the matrix.
    row_names = [row[0] for row in cells[1:]]
    if column_names == row_names and _has_one_empty_name(row_names):
        row_names = [name or "(no name)" for name in row_names]
        column_names = row_names
    if not (_are_names(column_names, are_declared) and _are_names(row_names, are_declared)):
        return None
    column_names = _spelt_like_rows(column_names, row_names)
    n_common = len({*column_names} & {*row_names})
    if n_common < 2 or 2 * n_common < len(row_names):
        return None
    return row_names, column_names


def _is_weight(cell: str) -> bool:
    """Return whether a cell is a number. Words for "no link", such as "nan" and "inf", do not count."""
    return _number(cell) is not None and cell.lower() not in NO_LINK


def _spelt_like_rows(columns: list[str], rows: list[str]) -> list[str]:
    """Return the column names, spelt like the row names if they differ from those only in upper and lower case."""
    spellings = {name.lower(): name for name in rows}
    if {*columns} != {*rows} and {name.lower() for name in columns} == spellings.keys():
        return [spellings[name.lower()] for name in columns]
    return columns


def _has_one_empty_name(cells: list[str]) -> bool:
    """Return whether the cells name at least three nodes, of which exactly one has an empty name.

    The result is False if all other cells are numbers, because these may be weights.
    """
    filled = [cell for cell in cells if cell]
    return len(cells) > 2 and len(filled) == len(cells) - 1 and not _are_numbers(filled)


def _unknown_words(body: Cells) -> list[str]:
    """Return the cells that stand neither for a number nor for a missing link."""
    return [cell for row in body for cell in row if cell.lower() not in WORDS and _number(cell) is None]


def _refuse_other_names(file: str, rows: list[str], columns: list[str]) -> None:
    """Raise an error if a column has no row of the same name, or the other way round."""
    names_by_side = {"column": columns, "row": rows}
    for side, other_side in (("column", "row"), ("row", "column")):
        other_names = set(names_by_side[other_side])
        for name in names_by_side[side]:
            if name not in other_names:
                raise InputError(
                    f"{file}: an adjacency matrix without a {other_side} for the {side} {name!r}. Use the same"
                    " names in the first row and in the first column"
                )


def _may_be_weights(names: list[str], values: NDArray[np.float64]) -> bool:
    """Return whether the `names` in the first row and column could instead be the weights of one more node.

    `values` is the rest of the table. This example has either two nodes named "5" and "7", or three unnamed nodes:

        -  5  7
        5  -  2
        7  2  -
    """
    if _are_consecutive(names):
        return False  # Numbers that count from 0 or 1 are names.
    table_width = 1 + len(names)
    if table_width > MAX_EDGE_LIST_WIDTH:
        return False  # In a wide table, equal cells in the first row and column always count as names.
    # Without names, the empty top-left cell would be on the diagonal. That fits if the rest of it is empty too.
    has_empty_diagonal = bool(np.isnan(values.diagonal()).all())
    return _are_numbers(names) and has_empty_diagonal


def _refuse_totals(file: str, matrix: TextMatrix) -> None:
    """Raise an error if the last row has the sums of the others, as in a pivot table."""
    names = list(matrix.names or ())
    values = np.nan_to_num(matrix.values)
    is_named_total = len(names) > 2 and names[-1].lower() in TOTALS
    if is_named_total and np.allclose(values[-1, :-1], values[:-1, :-1].sum(axis=0)):
        raise InputError(f"{file}: the row {names[-1]!r} holds sums, and is no node. Delete this row and its column")


def _are_names(cells: Sequence[str], are_declared: bool = False) -> bool:
    """Return whether cells can be node names.

    They must differ and not be empty. If all of them are numbers, these must be whole and ascending, unless the user
    has declared them as names.
    """
    if len({*cells}) < len(cells) or not all(cells):
        return False
    if are_declared or not _are_numbers(cells):
        return True

    numbers = [float(cell) for cell in cells]
    return all(number.is_integer() for number in numbers) and numbers == sorted(numbers)


def _are_numbers(cells: Sequence[str]) -> bool:
    return all(_number(cell) is not None for cell in cells)


def _number(cell: str) -> float | None:
    try:
        return float(cell)
    except ValueError:
        return None


def _as_numbers(cells: Cells) -> NDArray[np.float64] | None:
    """Return the cells as numbers, with NaN for "no link", or None if the table is no matrix.

    It is no matrix if a cell has unknown text, or if all cells are placeholders for "no link", such as "-".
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
    """Return a cell's number, or the value of a known word (1 for "yes", 0 for "no", NaN for "-"), or else None."""
    value_of_word = WORDS.get(cell.lower())
    return _number(cell) if value_of_word is None else value_of_word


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


def of_text(file: str, matrix: TextMatrix) -> ListedGraph:
    """Return the graph of a matrix in a text table."""
    listed = of_matrix(file, matrix.values)
    are_node_numbers = matrix.names == tuple(str(place) for place in range(len(matrix.values)))
    if are_node_numbers or matrix.names is None:
        return listed
    return replace(listed, titles=matrix.names)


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


def _is_symmetric(shape: tuple[int, int], row: Any, column: Any, weights: Any) -> bool:
    """Return whether the matrix with the entries `weights` at (`row`, `column`) is symmetric.

    The places of the entries must be exactly symmetric, and their values up to rounding errors.
    """
    from scipy.sparse import coo_array

    pattern = coo_array((np.ones(len(row), np.int8), (row, column)), shape=shape).tocsr()
    if (pattern != pattern.T.tocsr()).nnz:
        return False
    numbers = coo_array((weights.astype(np.float64), (row, column)), shape=shape).tocsr()
    return abs(numbers - numbers.T).max() <= 1e-9 * abs(weights.astype(np.float64)).max()
