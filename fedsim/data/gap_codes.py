"""The key `data.missing_values`: codes such as -999, which become missing cells as soon as a table has been read."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow
from numpy.typing import NDArray

from fedsim.data.ranges import OTHER_COLUMNS
from fedsim.data.readers.categories import has_plain_objects, levels_of
from fedsim.data.readers.csv_table import cleaned_text, number_with_own_mark
from fedsim.data.secret import are_secret
from fedsim.data.sparse_features import dense_matrix, is_sparse

MissingValues = list[int | float | str] | dict[str | int, list[int | float | str]]
Codes = Mapping[str, Sequence[float | str]]  # by column, or for `OTHER_COLUMNS`


def codes_of(section: MissingValues | None) -> Codes:
    """Read the key."""
    if isinstance(section, Mapping):
        return {str(name): list(codes) for name, codes in section.items()}
    return {OTHER_COLUMNS: list(section)} if section else {}


def with_codes_as_gaps(
    columns: Mapping[str, NDArray[Any]],
    codes: Codes,
    skipped: Collection[str] = (),
    texts: Collection[str] = (),
    decimal_mark: str = ".",
) -> Mapping[str, NDArray[Any]]:
    """Return a table in which each cell that has a code of its column, by text or by value, is missing.

    A column that was only text because of its codes becomes numbers, unless it is among the `texts`.
    """
    changed = {}
    for name, cells in columns.items() if codes else ():
        own = () if name in skipped else codes.get(name, codes.get(OTHER_COLUMNS, ()))
        if not (own and (is_code := _is_code(cells, own)).any()):
            continue
        changed[name] = cells = np.where(is_code, np.array(None) if cells.dtype.kind == "O" else np.nan, cells)
        # Secret cells must not decide this for each other. The range of their column does.
        if cells.dtype.kind == "O" and name not in texts and not are_secret():
            levels, places = levels_of(cells)
            column = pyarrow.array(levels, pyarrow.string()).take(pyarrow.array(places, mask=places < 0))
            converted = cleaned_text(pyarrow.chunked_array([column]), decimal_mark, categories=None)
            changed[name] = cells if converted.dtype.kind == "O" else converted
    return {**columns, **changed} if changed else columns


def matrix_with_codes_as_gaps(features: Any, names: Sequence[str], codes: Codes) -> Any:
    """Do the same for a matrix of floats, whose columns have these names. A dense one is changed in place."""
    if not codes:
        return features
    if is_sparse(features):
        features = dense_matrix(features, "own data", "data.missing_values: this key")
    for name, cells in zip(names, features.T, strict=True):
        cells[_is_code(cells, codes.get(name, codes.get(OTHER_COLUMNS, ())))] = np.nan
    return features


def _is_code(cells: NDArray[Any], codes: Sequence[float | str]) -> NDArray[np.bool_]:
    texts = {str(code) for code in codes}
    numbers = {number for text in texts if (number := number_with_own_mark(text)) is not None}
    # A file may have stored a code such as -99.9 in single precision.
    numbers |= {float(np.float32(number)) for number in numbers if abs(number) < 1e30 and not number.is_integer()}
    if not has_plain_objects(cells):
        return np.isin(cells, [*numbers]) if cells.dtype.kind in "fiu" else np.zeros(len(cells), bool)
    levels, places = levels_of(cells)
    are_codes = [level.strip() in texts or number_with_own_mark(level.strip()) in numbers for level in levels]
    return np.array([*are_codes, False])[places]  # A missing cell has the place -1.
