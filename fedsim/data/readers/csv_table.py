"""Reader for text tables: CSV and its variants."""

from __future__ import annotations

import io
import mmap
import re
import sys
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import pyarrow
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from fedsim.data.missing import missing_cells
from fedsim.data.readers.arrow import levels_of_text, named_columns
from fedsim.data.readers.columns import Columns, Matrix, in_one_pass
from fedsim.data.readers.csv_layout import MISSING, Layout, layout
from fedsim.errors import InputError, quoted
from fedsim.formats.compressed import opened
from fedsim.formats.text import UTF16, utf8

LAYOUT_SAMPLE_BYTES = 1 << 16
"""Number of bytes that are read to detect the layout. More bytes are read if the lines are long."""

BYTES_FOR_TYPES = 1 << 20
"""Number of bytes that determine the column types of larger files, so that they can be read in one pass."""

CACHED_BLOCK_BYTES = 1 << 19
"""Number of bytes that pyarrow parses at once. Larger blocks would not fit into the processor's cache."""
LONG_LINE_BLOCK_BYTES = 1 << 26
"""Size of the blocks after a line has turned out to be longer than a block."""
EXACT_DIGITS = 15
"""A float64 holds every whole number with up to this many digits exactly."""
NO_NUMBER = {"None", "<NA>", "#NA", "-nan", "-NaN", "n.a.", "-", ".", "--"}
"""Further texts that count as missing in columns of numbers. In text columns, they may be categories."""


def csv_columns(
    source: Path | bytes,
    *,
    name: str = "",
    header: bool | None = None,
    label: str = "",
    drop: Collection[str] = (),
    quote: str = "",
    texts: Collection[str] = (),
) -> dict[str, NDArray[Any]]:
    """Return the columns of a text table by name, each as an array `[N]`.

    A column contains numbers (NaN if missing), or text as Python objects (None if missing).

    The reader detects semicolons, tabs and blanks as separators, decimal commas, UTF-16 and compressed files. It
    ignores a title above the column names, empty rows, empty columns without a name, row labels, and blanks around
    names and text.

    Args:
        source: path of the file, or its content.
        name: name of the file in messages.
        header: whether the first line contains the column names (None: detect it).
        label: name or number of the column to predict. It helps to detect the header.
        drop: columns that are not used as features. They are returned too, but do not decide the decimal mark.
        quote: quotation mark around cells (default: detect it).
        texts: columns that stay text, even if they look like numbers or dates.

    Raises:
        InputError: the file is not a table, its layout is ambiguous, or two columns have the same name.
    """
    name = name or f"data.file: {source}"
    try:
        with opened(source, name) as file, _without_reports_of_decoding():
            return _detect_layout_and_read(file, name, header, label, drop, quote, texts)
    except (pyarrow.ArrowException, OSError, EOFError, UnicodeError, ValueError) as error:
        if isinstance(error, InputError):
            raise
        raise InputError(f"{name} is not a readable CSV file: {_readable_message(error)}") from None


@contextmanager
def _without_reports_of_decoding() -> Iterator[None]:
    """Hide the traceback that pyarrow prints if a malformed row is not UTF-8. pyarrow still raises an error for it."""
    original_hook = sys.unraisablehook

    def report_unless_decoding(failure: Any) -> None:
        if failure.exc_type is not UnicodeDecodeError:
            original_hook(failure)

    # Python passes exceptions that cannot be raised, such as those in pyarrow's callbacks, to this hook.
    sys.unraisablehook = report_unless_decoding
    try:
        yield
    finally:
        sys.unraisablehook = original_hook


def _detect_layout_and_read(
    file: BinaryIO,
    name: str,
    header: bool | None,
    label: str,
    drop: Collection[str],
    quote: str,
    texts: Collection[str],
) -> dict[str, NDArray[Any]]:
    """Return the columns of a text table, whose layout is found from the beginning of the file."""
    start = file.read(LAYOUT_SAMPLE_BYTES)
    is_utf16 = start.startswith(UTF16)
    if is_utf16:  # Continue with a copy of the whole file in UTF-8.
        file = io.BytesIO(utf8(start + file.read()))
        start = file.read(LAYOUT_SAMPLE_BYTES)
    start = _extended_to_twenty_lines(start, file)
    is_whole_file = not file.read(1)
    if b"\0" in start:
        raise InputError(f"{name} is not a text file. Save the table as CSV or Parquet.")
    text = start.decode("utf-8-sig", "replace")
    form = layout(name, text, header=header, label=label, drop=drop, quote=quote, texts=texts, whole=is_whole_file)
    if any("\N{REPLACEMENT CHARACTER}" in title for title in form.names):
        raise InputError(f"{name}: names of columns are not in UTF-8. Save the file as such (of Excel: CSV UTF-8).")
    if form.separator == " ":
        return _separated_by_blanks(file, form)
    return _read_by_arrow(file, form, non_features={label, *drop})


def _extended_to_twenty_lines(start: bytes, file: BinaryIO) -> bytes:
    """Continue reading until the beginning of a file has 20 lines, or the file ends. Wide tables have long lines."""
    while start.count(b"\n") < 20:
        more = file.read(len(start))
        if not more:
            break
        start += more
    return start


@dataclass
class _ArrowReader:
    """Settings with which pyarrow reads a table.

    Attributes:
        form: layout of the table.
        has_quoted_cells: whether cells may be quoted, and so may contain line breaks.
        block_size: number of bytes that pyarrow parses at once.
    """

    form: Layout
    has_quoted_cells: bool
    block_size: int

    def table(self, source: Any, types: dict[str, Any], only: Sequence[str] = ()) -> pyarrow.Table:
        """Read the columns in `only`, or else all. pyarrow infers the types that are not given."""
        return pyarrow.csv.read_csv(source, **self.options(types, only))

    def options(self, types: dict[str, Any], only: Sequence[str] = ()) -> dict[str, Any]:
        """Return the keyword arguments of pyarrow's CSV readers. `types` and `only` name columns by index, as "3"."""
        form = self.form

        def treat_row_of_wrong_width(row: Any) -> str:
            has_content = row.text.strip(form.separator + " \t")  # anything besides separators and blanks
            return "error" if has_content else "skip"

        # pyarrow gets numbers instead of names, because names may repeat. `named_columns` reports this later.
        places = [str(place) for place in range(len(form.names))]
        reading = pyarrow.csv.ReadOptions(
            skip_rows=form.n_lines_above,
            column_names=places,
            block_size=self.block_size,
            use_threads=pyarrow.cpu_count() > 1,
        )
        parsing = pyarrow.csv.ParseOptions(
            delimiter=form.separator,
            quote_char=form.quote,
            newlines_in_values=self.has_quoted_cells,
            invalid_row_handler=treat_row_of_wrong_width,
        )
        conversion = pyarrow.csv.ConvertOptions(
            null_values=MISSING,
            strings_can_be_null=True,
            decimal_point=form.decimal_mark,
            column_types=types | {str(place): pyarrow.string() for place in form.text_places},
            include_columns=only,
        )
        return {"read_options": reading, "parse_options": parsing, "convert_options": conversion}


def _read_by_arrow(file: BinaryIO, form: Layout, non_features: Collection[str]) -> dict[str, NDArray[Any]]:
    """Return the columns of a table with the layout `form`.

    A large file is streamed, and its numeric columns go into one matrix, except for those named in `non_features`.

    Raises:
        ArrowException: a row has a wrong number of cells.
    """
    file.seek(0)
    start = file.read(BYTES_FOR_TYPES)
    longest_line = max(map(len, start.split(b"\n")))
    block_size = max(CACHED_BLOCK_BYTES, 4 * longest_line)  # Each line must fit into one block.
    reader = _ArrowReader(form, has_quoted_cells=_may_have_quotes(file, form.quote.encode()), block_size=block_size)

    is_large = len(start) == BYTES_FOR_TYPES  # The file has filled the whole sample.
    if is_large:
        streamed_columns = _try_streaming(file, start, reader, non_features)
        if streamed_columns is not None:
            return streamed_columns

    # The file is small, or streaming has failed, so read it in one piece.
    file.seek(0)
    whole_table = reader.table(_fastest_source(file), types={})
    whole_table = _with_exact_long_integers(whole_table, file, reader)
    return _cleaned_columns(whole_table.columns, matrix=None, form=form)


def _try_streaming(
    file: BinaryIO, start: bytes, reader: _ArrowReader, non_features: Collection[str]
) -> dict[str, NDArray[Any]] | None:
    """Read a table in one pass, with the column types of its first bytes `start`. Return its columns.

    Return None if those types do not fit the rest of the file, or if a line is longer than a block. In the second case,
    the reader's block size is raised for the next attempt.
    """
    types, expected_records = _types_and_length(file, start, reader)
    file.seek(0)
    try:
        batches = pyarrow.csv.open_csv(_fastest_source(file), **reader.options(types))
        columns, matrix = in_one_pass(batches, reader.form.names, non_features, expected_records)
        return _cleaned_columns(columns, matrix, reader.form)
    except pyarrow.ArrowInvalid as error:
        is_line_too_long = "straddling" in str(error)
        is_type_wrong = "conversion error" in str(error)
        if is_line_too_long:
            reader.block_size = LONG_LINE_BLOCK_BYTES
        elif not is_type_wrong:
            raise
    return None


def _types_and_length(file: BinaryIO, start: bytes, reader: _ArrowReader) -> tuple[dict[str, Any], int]:
    """Return the column types of a large file and its estimated number of records, from its first bytes `start`."""
    sample_size = _end_of_last_row(start, reader.form.quote.encode())  # in bytes; `start` may end within a row
    first_rows = reader.table(io.BytesIO(start[:sample_size]), types={})
    first_rows = _with_exact_long_integers(first_rows, io.BytesIO(start[:sample_size]), reader)
    types = {field.name: _type_for_streaming(field.type) for field in first_rows.schema}
    file_size = file.seek(0, io.SEEK_END)
    expected_records = len(first_rows) * file_size // max(1, sample_size)
    return types, expected_records


def _end_of_last_row(content: bytes, quote: bytes) -> int:
    """Return the position after the last line break that is outside of quotes, or 0 if there is none."""
    end = content.rfind(b"\n") + 1
    # A line break after an odd number of quotes is inside a cell, so the one before it is tried.
    while end > 0 and content.count(quote, 0, end) % 2 == 1:
        end = content.rfind(b"\n", 0, end - 1) + 1
    return end


def _with_exact_long_integers(table: pyarrow.Table, file: BinaryIO, reader: _ArrowReader) -> pyarrow.Table:
    """Return a table in which whole numbers of 64 bits and more, such as client ids, are exact.

    Arrow reads them as floating point, in which different ids could become equal. So these columns are read again, as
    text. They become uint64 if they fit, and otherwise stay text.
    """
    long_columns = [name for name in table.column_names if _has_floats_beyond_int64(table[name])]
    if not long_columns:
        return table
    file.seek(0)
    texts = reader.table(_fastest_source(file), dict.fromkeys(long_columns, pyarrow.string()), only=long_columns)
    for name in long_columns:
        has_only_digits = pc.all(pc.match_substring_regex(texts[name], r"^\s*-?\d+\s*$")).as_py()  # type: ignore[attr-defined]
        if has_only_digits:
            index = int(name)  # The reader names each column by its index.
            table = table.set_column(index, name, _as_uint64_if_it_fits(texts[name]))
    return table


def _has_floats_beyond_int64(column: pyarrow.ChunkedArray) -> bool:
    if not pyarrow.types.is_floating(column.type):
        return False
    extremes = pc.min_max(column).as_py().values()  # type: ignore[attr-defined]
    return any(value is not None and abs(value) >= 2**63 for value in extremes)


def _as_uint64_if_it_fits(digits: pyarrow.ChunkedArray) -> pyarrow.ChunkedArray:
    """Return a text column of whole numbers as uint64, or unchanged if a number does not fit into this type."""
    try:
        return pc.utf8_trim_whitespace(digits).cast(pyarrow.uint64())  # type: ignore[attr-defined]
    except pyarrow.ArrowInvalid:
        return digits


def _fastest_source(file: BinaryIO) -> Any:
    """Return the form of the file that pyarrow reads fastest."""
    if not isinstance(file, io.BufferedReader):
        return file
    return pyarrow.OSFile(str(file.name))


def _may_have_quotes(file: BinaryIO, quote: bytes) -> bool:
    """Return whether a file may have quoted cells, which can contain line breaks.

    For compressed files, the answer is always True, because the test would take too long.
    """
    if not isinstance(file, io.BufferedReader):
        return True
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(quote) >= 0


def _type_for_streaming(kind: pyarrow.DataType) -> pyarrow.DataType:
    """Return the type with which to read a whole column, given its type at the beginning of the file.

    Text gets Arrow's dictionary type, which stores each distinct text once, and an index for each cell.
    """
    if not pyarrow.types.is_string(kind):
        return kind
    return pyarrow.dictionary(pyarrow.int32(), pyarrow.string())


def _separated_by_blanks(file: BinaryIO, form: Layout) -> dict[str, NDArray[Any]]:
    """Return the columns of a table whose cells are separated by runs of blanks, which pyarrow cannot read."""
    import pandas as pd

    # Older versions of pandas round the last digits by default. Newer ones are exact, and deprecate this option.
    major, minor = map(int, pd.__version__.split(".")[:2])
    precision: dict[str, Any] = {"float_precision": "round_trip"} if (major, minor) < (3, 1) else {}
    file.seek(0)
    frame = pd.read_csv(
        file,
        sep=r"\s+",
        header=None,
        names=list(range(len(form.names))),
        index_col=False,
        skiprows=form.n_lines_above,
        quotechar=form.quote,
        decimal=form.decimal_mark,
        dtype=dict.fromkeys(form.text_places, object),
        na_values=list(MISSING),
        keep_default_na=False,
        **precision,
    )
    columns = pyarrow.Table.from_pandas(frame.rename(columns=str), preserve_index=False).columns
    return _cleaned_columns(columns, matrix=None, form=form)


def _cleaned_columns(columns: list[Any], matrix: Matrix | None, form: Layout) -> dict[str, NDArray[Any]]:
    """Return the columns as arrays by name. Empty rows and unnamed empty columns, as of spreadsheets, are left out.

    `matrix` has the numeric features of a streamed file. The entries of `columns` are replaced, which frees their text.
    """
    names = [name.strip() for name in form.names]
    for place, column in enumerate(columns):
        columns[place] = _cleaned_column(column, form.decimal_mark, bool(names[place]), place in form.text_places)
    # A column that is to be left out has become None.
    kept_places = [place for place, column in enumerate(columns) if column is not None]
    arrays = named_columns([names[place] for place in kept_places], [columns[place] for place in kept_places])
    return _without_empty_rows(arrays, matrix)


def _cleaned_column(column: Any, decimal_mark: str, has_name: bool, stays_text: bool) -> Any:
    """Return a column with its text trimmed, and converted to numbers if possible. None if it is unnamed and empty."""
    if not isinstance(column, pyarrow.ChunkedArray):  # This is a NumPy view of numeric features.
        return column
    if not has_name and column.null_count == len(column):
        return None
    is_text = pyarrow.types.is_string(column.type) or pyarrow.types.is_dictionary(column.type)
    if not is_text:
        return column
    cells = _text_or_numbers(column, decimal_mark, stays_text)
    if not has_name and missing_cells(cells).all():  # Trimming may leave only missing cells.
        return None
    return cells


def _without_empty_rows(arrays: dict[str, NDArray[Any]], matrix: Matrix | None) -> dict[str, NDArray[Any]]:
    """Remove the rows in which all cells are missing.

    `matrix` has the numeric columns as one array, which saves a copy later. The result only carries it if no row is
    removed.
    """
    if not arrays:
        return arrays
    is_empty_row = _empty_rows(arrays)
    if is_empty_row.any():
        return {name: values[~is_empty_row] for name, values in arrays.items()}
    return arrays if matrix is None else Columns(arrays, matrix)


def _empty_rows(arrays: dict[str, NDArray[Any]]) -> NDArray[np.bool_]:
    """Return in which rows the cells of all columns are missing, `[N]`. There must be at least one column."""
    n_rows = len(next(iter(arrays.values())))
    is_empty = np.ones(n_rows, bool)
    for values in arrays.values():
        # `missing_cells` would also count infinite numbers.
        is_empty &= np.isnan(values) if values.dtype.kind == "f" else missing_cells(values)
        if not is_empty.any():  # Usually, the first column already shows that no row is empty.
            break
    return is_empty


def _text_or_numbers(column: pyarrow.ChunkedArray, decimal_mark: str, stays_text: bool) -> NDArray[Any]:
    """Return a text column without blanks around its cells, or as numbers if all cells are numbers.

    The numbers are integers if all are whole and none is missing, and otherwise floats.
    """
    # Only the distinct texts are converted. `codes` has each cell's index among them, or -1 if the cell is missing.
    levels, codes = levels_of_text(column)
    texts = [_trimmed(text) for text in levels]
    numbers = None if stays_text else _as_numbers(texts, decimal_mark)
    if numbers is None:
        texts_or_none = [None if text in MISSING else text for text in texts]
        return np.array([*texts_or_none, None], dtype=object)[codes]  # The code -1 selects the appended None.
    values = np.append(numbers, np.nan)[codes]  # The code -1 selects the appended NaN.
    if _are_exact_integers(texts) and not np.isnan(values).any():
        return values.astype(np.int64)
    return values


def _are_exact_integers(texts: list[str]) -> bool:
    """Return whether all texts that are not missing are whole numbers with at most `EXACT_DIGITS` digits."""
    exact_integer = rf"[-+−]?\d{{1,{EXACT_DIGITS}}}"
    return all(re.fullmatch(exact_integer, text) for text in texts if text not in MISSING)


def _as_numbers(texts: list[str], decimal_mark: str) -> NDArray[np.float64] | None:
    """Return cells as numbers, with NaN for missing ones. Return None if one is text, or if all are missing."""
    numbers = []
    for text in texts:
        number = _parse_number(text, decimal_mark)
        if number is None:
            return None
        numbers.append(number)
    return None if np.isnan(numbers).all() else np.array(numbers, np.float64)


def _trimmed(text: str) -> str:
    if text.isascii():
        return text.strip()
    return unicodedata.normalize("NFC", text).strip()


def _parse_number(text: str, decimal_mark: str) -> float | None:
    """Return the number in a cell, NaN if it is missing, or None if it is text.

    `decimal_mark` is "." or ",". The number may have a typographic minus sign or single quotes.
    """
    if text in MISSING or text in NO_NUMBER:
        return np.nan
    digits = text.lstrip("-\u2212")
    if len(digits) > EXACT_DIGITS and digits.isdecimal():
        # Large identifiers that differ by 1 would become equal in floating point.
        return None
    if decimal_mark == "," and "." in text:
        # The point separates thousands, as in 1.250, so the cell must not be read as 1.25.
        return None
    plain = text.strip("'").replace("\u2212", "-").replace(decimal_mark, ".")
    # Spreadsheets put non-breaking or thin spaces between thousands. Codes, such as phone numbers, have ordinary ones.
    has_spaced_thousands = re.fullmatch(r"[-+]?[1-9]\d{0,2}([\u00a0\u202f\u2009]\d{3})+(\.\d+)?", plain)
    if has_spaced_thousands:
        plain = "".join(plain.split())
    is_float_literal = re.fullmatch(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", plain)
    return float(plain) if is_float_literal else None


def _readable_message(error: Exception) -> str:
    """Return the error message of pyarrow or pandas in a readable form."""
    text = " ".join(str(error).split())
    width_error = re.search(r"(?:Row #(\d+): )?Expected (\d+) columns, got (\d+): (.*)", text)
    if not width_error:
        return quoted(text, 300).strip("'\"")
    row_number, n_names, n_cells, content = width_error.groups()
    where = f"row {row_number}" if row_number else "a row"
    return (
        f"{where} has {n_cells} cells under {n_names} names ({quoted(content)}). Put double quotes around cells that"
        " contain a separator"
    )
