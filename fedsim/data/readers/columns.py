"""Columns of a large table. Its numeric columns are stored as one matrix, which later becomes the features."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.data.readers.arrow import exceeds_exact_floats, is_saved_index, named_columns

if TYPE_CHECKING:
    import pyarrow
    from pyarrow.parquet import ParquetFile


@dataclass(frozen=True)
class Matrix:
    """Several numeric columns of a table in one matrix.

    Attributes:
        names: names of the columns.
        values: float64 `[N, len(names)]`.
    """

    names: tuple[str, ...]
    values: NDArray[np.float64]

    @cached_property
    def complete(self) -> frozenset[str]:
        """The names of all columns if no cell is missing or infinite, otherwise an empty set.

        If the sum is finite, all cells are finite. This test is faster than checking each cell.
        """
        with np.errstate(all="ignore"):
            return frozenset(self.names if np.isfinite(self.values.sum()) else ())


class Spelling(NamedTuple):
    """How the first rows of a text file write numbers.

    Attributes:
        decimal_mark: a point or a comma, or empty if no number has one.
        labels: the distinct cells of the label column.
    """

    decimal_mark: str = ""
    labels: frozenset[str] = frozenset()


class Columns(dict[str, NDArray[Any]]):
    """Columns by name. `matrix` contains some of them as one array, and a text file has a `spelling`."""

    def __init__(
        self, columns: Mapping[str, NDArray[Any]], matrix: Matrix | None, spelling: Spelling | None = None
    ) -> None:
        super().__init__(columns)
        self.matrix = matrix
        self.spelling = spelling


def _matrix_columns_of_features(
    schema: pyarrow.Schema, names: Sequence[str], non_features: Collection[str]
) -> dict[int, int]:
    """Map the index in the table of each numeric feature to its column in the matrix. Unnamed columns are no features.

    For a table with the columns (label, number, text, number), the result is `{1: 0, 3: 1}`.
    """
    numeric = [index for index, field in enumerate(schema) if _is_number(field.type)]
    features = [index for index in numeric if names[index] and names[index] not in non_features]
    return {table_index: matrix_column for matrix_column, table_index in enumerate(features)}


def in_one_pass(
    batches: Iterable[pyarrow.RecordBatch], names: Sequence[str], non_features: Collection[str], expected_records: int
) -> tuple[list[Any], Matrix]:
    """Read a table in batches. Return its columns, and its numeric features also as one matrix.

    The batches fit into the processor's cache, and each number is written to memory only once.

    Args:
        batches: the parts of the table.
        names: names of the columns.
        non_features: columns that are not used as features.
        expected_records: estimated number of records. If it is too small, the matrix has to be copied.

    Raises:
        ArrowInvalid: a column has missing cells and whole numbers that are too large for floating point.
    """
    # The numeric features are copied into this matrix, as floats.
    matrix = np.empty((0, 0))
    matrix_columns: dict[int, int] = {}  # {column of the table: column of the matrix}
    # All columns but the float features are kept in their own type, as one Arrow array (a chunk) for each batch.
    chunks_by_column: list[list[Any]] = [[] for _ in names]
    n_read = 0
    for batch_number, batch in enumerate(batches):
        if batch_number == 0:  # The first batch shows which columns are numeric.
            matrix_columns = _matrix_columns_of_features(batch.schema, names, non_features)
            spare_rows = expected_records // 8 + 1000  # The number of records is only an estimate.
            matrix = np.empty((expected_records + spare_rows, len(matrix_columns)))
        end = n_read + len(batch)
        if end > len(matrix):
            # The estimate was too small. Adding `end` rows at least doubles the matrix.
            matrix = np.concatenate([matrix, np.empty((end, matrix.shape[1]))])
        _store_batch(batch, matrix[n_read:end], matrix_columns, chunks_by_column)
        n_read = end
    matrix = matrix[:n_read]
    matrix_names = tuple(names[index].strip() for index in matrix_columns)
    return _joined_columns(chunks_by_column, matrix, matrix_columns), Matrix(matrix_names, matrix)


def column_by_column(file: ParquetFile, non_features: Collection[str]) -> Columns:
    """Return the columns of a Parquet file. Real features are views of one matrix, so that they exist only once."""
    import pyarrow

    schema = file.schema_arrow
    indices = [name for position, name in enumerate(schema.names) if is_saved_index(name, position)]
    places = _matrix_columns_of_features(schema, schema.names, {*non_features, *indices})
    matrix = np.empty((file.metadata.num_rows, len(places)))
    columns = []
    for index in range(len(schema)):
        column = file.reader.read_column(index)
        if index in places:
            matrix[:, places[index]] = column.to_numpy()
            if pyarrow.types.is_floating(column.type):
                column = matrix[:, places[index]]
        columns.append(column)
    pyarrow.default_memory_pool().release_unused()
    return Columns(named_columns(schema.names, columns), Matrix(tuple(schema.field(k).name for k in places), matrix))


def _store_batch(
    batch: pyarrow.RecordBatch,
    rows: NDArray[np.float64],
    matrix_columns: dict[int, int],
    chunks_by_column: list[list[Any]],
) -> None:
    """Write the numeric features of a batch to `rows`, and append its other columns to their lists of chunks.

    `matrix_columns` maps a numeric feature's column in the batch to its column in `rows`.
    """
    import pyarrow

    for index, column in enumerate(batch.columns):
        if index not in matrix_columns:
            chunks_by_column[index].append(column)
            continue
        if pyarrow.types.is_integer(column.type):
            _refuse_inexact_integers(column)
            # `rows` turns the integers into floats, so the original column is kept too.
            chunks_by_column[index].append(column)
        rows[:, matrix_columns[index]] = column.to_numpy(zero_copy_only=False)


def _refuse_inexact_integers(column: Any) -> None:
    """Raise ArrowInvalid if an integer column has missing cells, and numbers that are too large for exact floats.

    Such a column would lose digits, because only floats can mark a cell as missing (NaN).
    """
    import pyarrow

    if column.null_count and exceeds_exact_floats(column):
        # The CSV reader looks for the words "conversion error", and then reads the file again without batches.
        raise pyarrow.ArrowInvalid("conversion error: whole numbers above 2^53 with missing cells")


def _joined_columns(
    chunks_by_column: list[list[Any]], matrix: NDArray[np.float64], matrix_columns: dict[int, int]
) -> list[Any]:
    """Return each column of a table, either as a view of the float `matrix` or as one Arrow array of its chunks.

    `matrix_columns` maps the index of a column in the table to its index in the matrix, if the matrix contains it.
    """
    import pyarrow

    columns = []
    for index, chunks in enumerate(chunks_by_column):
        is_only_in_matrix = not chunks  # This holds for floats.
        # Integers are stored in both ways. Their chunks keep the integer type, but a missing cell needs a float NaN.
        has_missing_cell = any(chunk.null_count for chunk in chunks)
        if index in matrix_columns and (is_only_in_matrix or has_missing_cell):
            columns.append(matrix[:, matrix_columns[index]])
        else:
            columns.append(pyarrow.chunked_array(chunks))
    return columns


def _is_number(kind: pyarrow.DataType) -> bool:
    from pyarrow import types

    return types.is_floating(kind) or (types.is_integer(kind) and not types.is_uint64(kind))


def with_text_as_objects(column: NDArray[Any]) -> NDArray[Any]:
    """Return a column of NumPy's strings or bytes as Python strings, as tables hold text. Other columns stay."""
    if column.dtype.kind == "S":
        # Invalid bytes become escapes, so that different categories in another encoding stay different.
        column = np.char.decode(column, "utf-8", "backslashreplace")
    return column.astype(object) if column.dtype.kind == "U" else column
