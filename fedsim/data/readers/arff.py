"""Reader for ARFF, the format of Weka and OpenML. Its records are converted to CSV, and read as such."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.readers.csv_layout import MISSING
from fedsim.data.readers.csv_table import csv_columns
from fedsim.errors import InputError
from fedsim.formats.compressed import opened

ATTRIBUTE = re.compile(r"""@attribute\s+('(?:[^'\\]|\\.)*'|"[^"]*"|\S+)\s*(.*)""", re.IGNORECASE)
"""The name and the type of an attribute, in a line such as `@attribute colour {red, blue}`."""

WEIGHT = re.compile(r",[ \t]*\{[^{}'\"\n]*\}[ \t]*$", re.MULTILINE)
"""The weight of a record, at the end of its line."""

QUOTED_VALUE_OR_COMMENT = re.compile(
    r"""
    (?<![^,\n]) [ \t]*  # the start of a value
    (?P<quoted>  # Quotes in the text are escaped or doubled. The text may end in a backslash, as a path does.
        ' (?: [^'\\] | \\. | '' )* \\? '
        | " (?: [^"\\] | \\. | "" )* \\? "
    )
    [ \t]* (?: %.* )? (?![^,\n])  # the end of the value, or of the record with its comment
    | (?<![ \t]) [ \t]+ %.*  # a comment after a value without quotes. The space tells it from a value such as 50%.
    """,
    re.VERBOSE,
)


def arff_columns(path: Path, where: str, categories: Mapping[str, Collection[str]]) -> dict[str, NDArray[Any]]:
    """Return the columns of an ARFF file. Nominal attributes become text. Error messages begin with `where`.

    The known `categories` of a column outrank the markers of missing cells.
    """
    with opened(path, where) as file:
        text = file.read().decode("utf-8-sig", "replace")

    # The attributes are declared above the line `@data`, and the records follow it. `%` starts a comment line.
    head, *after_head = re.split(r"(?im)^\s*@data.*$", text, maxsplit=1)
    body = "".join(after_head)
    attributes = [match.groups() for line in head.splitlines() if (match := ATTRIBUTE.match(line.strip()))]
    rows = [line for line in body.splitlines() if line.strip() and not line.lstrip().startswith("%")]
    if not attributes or not rows:
        raise InputError(f"{where} is not a readable ARFF file: it needs lines with @attribute and @data.")
    if rows[0].lstrip().startswith("{"):
        raise InputError(f"{where}: the records are sparse. Save the table as LIBSVM or CSV.")

    # CSV has no comments, and only double quotes. ARFF may mix both kinds of quotes.
    records = "\n".join(rows)
    if any(sign in records for sign in "'\"%"):  # This test is much faster than the pattern.
        records = QUOTED_VALUE_OR_COMMENT.sub(_csv_replacement, records)
    if WEIGHT.search(records):
        raise InputError(f"{where}: the records have weights in braces, which fedsim does not use. Remove them.")
    neutral_names = [f"column {number}" for number in range(len(attributes))]
    names = [quoted_name.strip("'\"").replace("\\'", "'") for quoted_name, _ in attributes]
    markers = (set(MISSING).intersection(categories.get(name, ())) for name in names)
    texts = {neutral_name: known for neutral_name, known in zip(neutral_names, markers, strict=True) if known}
    table = csv_columns(
        f"{','.join(neutral_names)}\n{records}".encode(), name=where, header=True, quote='"', texts=texts
    )
    del records  # The text may be large.
    if any(name not in table for name in neutral_names):
        raise InputError(
            f"{where}: it has {len(attributes)} attributes, but other numbers of values. Correct the file."
        )

    columns = {}
    for neutral_name, name, (_, declared_type) in zip(neutral_names, names, attributes, strict=True):
        values = table[neutral_name]
        is_nominal = declared_type.startswith("{")
        columns[name] = _as_declared_categories(values, declared_type) if is_nominal else values
    return columns


def _csv_replacement(match: re.Match[str]) -> str:
    """Return the CSV text for a match of `QUOTED_VALUE_OR_COMMENT`: nothing for a comment, or else the value."""
    quoted = match["quoted"]
    if quoted is None:
        return ""
    quote = quoted[0]
    text = quoted[1:-1]
    if "\\" in text or quote in text:
        # An escape is a pair of characters that stands for the second one: `it\'s` and `it''s` both become `it's`.
        backslash_pair = r"""\\['"\\]"""
        text = re.sub(f"{backslash_pair}|{quote}{quote}", lambda pair: pair.group()[1], text)
    # CSV puts double quotes around a value, and doubles those inside it.
    return '"' + text.replace('"', '""') + '"'


def _as_declared_categories(values: NDArray, declaration: str) -> NDArray:
    """Return the values of a nominal attribute as text, even if the CSV reader has made numbers of them.

    The declaration gives the spelling: with `{01, 02}`, the number 1 becomes "01". Missing cells become None.
    """
    if values.dtype.kind not in "fiu":
        return values
    declared_levels = re.findall(r"[-+.\w]+", declaration)
    spelling_by_number = {_as_read_from_csv(level): level for level in declared_levels}
    texts = [None if np.isnan(value) else spelling_by_number.get(float(value), f"{value:g}") for value in values]
    return np.array(texts, dtype=object)


def _as_read_from_csv(text: str) -> float | None:
    """Return the number that the CSV reader makes of a category's text, or None if it stays text."""
    # Words must not reach `float`, which would accept "nan" and "inf".
    if text.isalpha():
        return {"true": 1.0, "false": 0.0}.get(text.lower())
    try:
        return float(text)
    except ValueError:
        return None
