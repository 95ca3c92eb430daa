"""Reads a table by its file extension: Excel, Stata, SAS, SPSS, JSON, ARFF, Arrow, NumPy, or else CSV."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.json
from numpy.typing import NDArray

from fedsim.data.readers.arff import arff_columns
from fedsim.data.readers.arrow import arrow_columns, frame_columns, is_saved_index, with_words_among_numbers
from fedsim.data.readers.columns import column_by_column, with_text_as_objects
from fedsim.data.readers.csv_layout import Request, Schema
from fedsim.data.readers.csv_table import csv_columns
from fedsim.data.secret import are_secret
from fedsim.errors import InputError
from fedsim.formats.compressed import COMPRESSION_SUFFIXES, opened
from fedsim.formats.nesting import parsed_json, refuse_deep_json
from fedsim.formats.spreadsheets import first_sheet

Columns = dict[str, NDArray[Any]]

JSON = (".json", ".jsonl", ".ndjson")
EXCEL = (".xlsx", ".xls", ".xlsm", ".xlsb", ".ods")
FRAMES: dict[str, tuple[str, dict[str, Any]]] = {
    ".dta": ("read_stata", {}),
    ".sas7bdat": ("read_sas", {"format": "sas7bdat", "encoding": "infer"}),
    ".xpt": ("read_sas", {"format": "xport", "encoding": "utf-8"}),
    ".sav": ("read_spss", {}),
}
"""The pandas function that reads a format, and its arguments, by file extension."""

ARROW = {".parquet": "parquet", ".feather": "feather", ".arrow": "feather", ".orc": "orc"}
"""The module of pyarrow that reads a format, by file extension."""

PANDAS = "python -c \"import pandas; pandas.{}.to_parquet('{}.parquet')\""
R = "Rscript -e \"write.csv({}, '{}.csv', row.names=FALSE)\""
CONVERSIONS = {
    ".pkl": PANDAS.format("read_pickle('{file}')", "{stem}"),
    ".pickle": PANDAS.format("read_pickle('{file}')", "{stem}"),
    ".h5": PANDAS.format("read_hdf('{file}')", "{stem}"),
    ".hdf5": PANDAS.format("read_hdf('{file}')", "{stem}"),
    ".html": PANDAS.format("read_html('{file}')[0]", "{stem}"),
    ".xml": PANDAS.format("read_xml('{file}')", "{stem}"),
    ".rds": R.format("readRDS('{file}')", "{stem}"),
    ".rda": R.format("get(load('{file}'))", "{stem}"),
    ".rdata": R.format("get(load('{file}'))", "{stem}"),
    ".mat": "python -c \"import numpy, scipy.io; numpy.savez('{stem}.npz', **{{k: v for k, v in"
    " scipy.io.loadmat('{file}').items() if k[0] != '_'}})\"",
    ".db": 'sqlite3 -header -csv "{file}" "SELECT * FROM name_of_table" > "{stem}.csv"',
    ".sqlite": 'sqlite3 -header -csv "{file}" "SELECT * FROM name_of_table" > "{stem}.csv"',
}
"""Commands that convert files in unsupported formats, by file extension."""


def table_columns(
    path: Path,
    *,
    header: bool | None = None,
    label: str = "",
    drop: Collection[str] = (),
    texts: Collection[str] = (),
    request: Request | None = None,
    schema: Schema | None = None,
) -> Columns:
    """Return the columns of a table in the form that `encode` expects.

    The file extension determines the format. Unknown extensions are read as CSV.

    Args:
        path: path of the file.
        header: see `csv_columns`.
        label: see `csv_columns`.
        drop: see `csv_columns`.
        texts: see `csv_columns`. Formats that store the types of their columns ignore it.
        request: see `csv_columns`. With it, Parquet files may have any extension, as with `kind: parquet`.
        schema: see `csv_columns`.

    Raises:
        InputError: the table cannot be read. If a command can convert it, the message contains this command.
    """
    ending = ".parquet" if request and _is_parquet(path) else ending_of(path)
    where = f"data.file: {path}"
    _refuse_other_formats(path, ending, where)

    if ending in JSON:
        return _of_json(path, where, lines=ending != ".json")
    if ending == ".npy":
        return _of_array(path, where)
    if ending == ".arff":
        return arff_columns(path, where, texts if isinstance(texts, Mapping) else {})
    if ending in ARROW:
        return read_by_arrow(path, ending, (label, *drop, *texts))
    if ending in FRAMES:
        frame = _read_by_pandas(path, ending, where)
        if ending == ".dta" and frame.columns[0] == "index":
            frame = _without_row_numbers(frame)
        return frame_columns(frame.rename(columns=str))
    read = partial(csv_columns, name=where, header=header, label=label, drop=drop, texts=texts, schema=schema)
    if ending not in EXCEL:
        return read(path, request=request)
    # Excel sheets may have titles and empty rows, which the CSV reader handles. Their numbers have no decimal mark.
    text = _read_by_pandas(path, ending, where).to_csv(index=False, header=False).encode()
    return read(text, request=request and request._replace(decimal_mark=""))


def _is_parquet(path: Path) -> bool:
    with path.open("rb") as file:
        # The signature is followed by a field of Thrift, which is no printable character.
        return bool(re.match(rb"PAR1[\x15-\x1c]", file.read(5))) or ending_of(path) == ".pq"


def is_text_table(ending: str) -> bool:
    """Return whether `table_columns` reads a file with this ending as CSV."""
    return has_markers(ending) and ending not in (*EXCEL, ".arff")


def has_markers(ending: str) -> bool:
    """Return whether `table_columns` reads texts such as NA in this format as missing cells."""
    return ending not in (*JSON, ".npy", *ARROW, *FRAMES)


def index_columns(path: Path, ending: str) -> list[str]:
    """Return the columns of a Parquet or Feather file that were the index of a pandas frame."""
    if ARROW.get(ending) not in ("parquet", "feather"):
        return []
    try:
        with opened(path, f"data.file: {path}") as file:
            is_parquet = ending == ".parquet"
            schema = (
                import_module("pyarrow.parquet").read_schema(file) if is_parquet else pyarrow.ipc.open_file(file).schema
            )
    except pyarrow.ArrowException, OSError:  # The reader reports these.
        return []
    # A range of row numbers is stored as a dictionary, and has no column.
    names = (schema.pandas_metadata or {}).get("index_columns", ())
    return [name for name in names if name in schema.names and not is_saved_index(name, position=-1)]


def ending_of(path: Path) -> str:
    """Return `.csv` for `table.CSV.gz`."""
    suffixes = [suffix.lower() for suffix in path.suffixes]
    return next((suffix for suffix in reversed(suffixes) if suffix not in COMPRESSION_SUFFIXES), "")


def read_by_arrow(path: Path, ending: str, non_features: Collection[str] = ()) -> Columns:
    """Return the columns of a file whose format stores tables by column.

    Arrow is used because pandas would read whole numbers with gaps as floats, where identifiers above 2**53 become
    equal.

    Args:
        path: path of the file, which may be compressed.
        ending: key of `ARROW`.
        non_features: the columns that do not become numeric features.

    Raises:
        InputError: the file does not have this format.
    """
    module = import_module(f"pyarrow.{ARROW[ending]}")
    try:
        if path.suffix.lower() in COMPRESSION_SUFFIXES:
            with opened(path, f"data.file: {path}") as file:
                return arrow_columns(module.read_table(file))
        if ending == ".parquet":
            with module.ParquetFile(path) as parquet:
                return column_by_column(parquet, non_features)
        return arrow_columns(module.read_table(path))
    except MemoryError:
        raise
    except (pyarrow.ArrowException, OSError) as error:
        raise InputError(f"data.file: {path} is not a readable {ending} file: {error}") from None


def _refuse_other_formats(path: Path, ending: str, where: str) -> None:
    """Raise an error if a file needs another `data.kind`, or a conversion. The message says which."""
    if ending in (".npz", ".svm", ".libsvm", ".svmlight"):
        raise InputError(f"{where} is not a CSV file. Set data.kind: {'npz' if ending == '.npz' else 'libsvm'}.")
    if ending not in CONVERSIONS:
        return
    # The command quotes the file's name both for the shell and for Python or R, and no escaping suits all of them. So
    # the user is asked to rename a file whose name has special characters.
    has_plain_name = re.fullmatch(r"\w[\w .,+()-]*", path.name)
    if has_plain_name:
        file = path
        advice = "Convert it"
    else:
        file = Path(f"table{ending}")
        advice = f"Name it table{ending}, and run"
    command = CONVERSIONS[ending].format(file=file.name, stem=file.stem)
    raise InputError(f"{where}: fedsim does not read {ending} files. {advice}:\n  {command}")


def _read_by_pandas(path: Path, ending: str, where: str) -> Any:
    """Return a file of `EXCEL` or `FRAMES` as a frame, and turn failures into an InputError with advice."""
    import pandas as pd

    try:
        if ending in EXCEL:
            with opened(path, where) as file:
                return first_sheet(file.read(), where)
        reader_name, arguments = FRAMES[ending]
        read = getattr(pd, reader_name)
        if path.suffix.lower() in COMPRESSION_SUFFIXES:
            with opened(path, where) as file:
                return read(io.BytesIO(file.read()), **arguments)
        return read(path, **arguments)
    except ImportError as error:
        # pandas quotes the missing package in its message, as in 'xlrd' or `Import xlrd`.
        mention = re.search(r"['`](?:Import )?(\w+)['`]", str(error))
        package = mention[1] if mention else "the package that pandas names"
        raise InputError(
            f"{where}: pandas needs {package} to read this format. Run `pip install {package}`, or save the"
            " table as CSV (of Excel: CSV UTF-8)."
        ) from None
    except InputError:
        raise
    except (ValueError, OSError, KeyError, TypeError, AttributeError, UnicodeError) as error:
        raise InputError(f"{where} is not a readable {path.suffix} file: {error}") from None


def _of_json(path: Path, where: str, lines: bool) -> Columns:
    """Return the columns of JSON records: one record per line, a list of records, or a table that pandas has saved."""
    with opened(path, where) as file:
        try:
            if not lines:
                return frame_columns(with_words_among_numbers(_frame_of_json(parsed_json(file.read(), where))))
            for number, line in enumerate(file, start=1):  # pyarrow would crash.
                refuse_deep_json(line, where, number)
            file.seek(0)
            content = file.read()
            # Arrow is faster, but refuses a word among numbers. No secret cell may choose the reader of the others.
            if not are_secret():
                with suppress(pyarrow.ArrowInvalid):
                    return arrow_columns(pyarrow.json.read_json(pyarrow.BufferReader(content)))
            records = [dict(json.loads(line).items()) for line in content.splitlines() if line.strip()]
            return frame_columns(with_words_among_numbers(_frame_of_json(records)))
        except InputError, MemoryError:
            raise
        except (pyarrow.ArrowException, ValueError, TypeError, AttributeError) as error:
            raise InputError(f"{where} is no table of JSON records, such as [{{...}}, {{...}}]: {error}") from None


def _frame_of_json(content: Any) -> Any:
    """Return the parsed content of a JSON file as a pandas frame."""
    import pandas as pd

    # With `orient="split"` or `"table"`, pandas saves the records under the key `data`.
    is_wrapped = isinstance(content, dict) and isinstance(content.get("data"), list)
    if not is_wrapped:
        return pd.DataFrame(content).rename(columns=str)
    frame = pd.DataFrame(content["data"], columns=content.get("columns")).rename(columns=str)
    has_table_orientation = "schema" in content
    return _without_row_numbers(frame) if has_table_orientation else frame


def _of_array(path: Path, where: str) -> Columns:
    """Return the columns of a NumPy array by number, or those of a structured array by name."""
    try:
        table = np.load(path, allow_pickle=False)
    except (ValueError, OSError, EOFError) as error:
        reason = str(error)
        if "pickle" in reason:
            reason = "it contains Python objects. Save numbers, or a pandas frame as Parquet"
        raise InputError(f"{where}: {reason}.") from None
    if table.dtype.names:
        columns = {name: table[name] for name in table.dtype.names}
    elif table.ndim == 2:
        columns = {str(place): column for place, column in enumerate(table.T)}
    else:
        raise InputError(f"{where}: the array has the shape {list(table.shape)}. A table has two axes; for other inputs"
                         " save features and labels in one file (numpy.savez, data.kind: npz).")  # fmt: skip
    return {name: with_text_as_objects(column) for name, column in columns.items()}


def _without_row_numbers(frame: Any) -> Any:
    """Remove the column `index` if it only counts the rows. pandas adds it when it saves some formats."""
    if "index" in frame and list(frame["index"]) == list(range(len(frame))):
        return frame.drop(columns="index")
    return frame
