"""Reads the first sheet of a spreadsheet, for tables and for graphs."""

from __future__ import annotations

import io
import warnings
from typing import Any

from fedsim.errors import FedsimWarning, InputError, few


def first_sheet(data: bytes, where: str, **options: Any) -> Any:
    """Return all cells of the first sheet as a pandas frame, and warn if there are others. Texts stay texts.

    Raises:
        ImportError: pandas needs another package to read the file.
        InputError: the file is damaged, or has formulas without their values.
    """
    import pandas as pd

    try:
        with pd.ExcelFile(io.BytesIO(data)) as book:
            names = [str(name) for name in book.sheet_names]
            is_excel = book.engine == "openpyxl"
            frame: Any = pd.read_excel(book, 0, header=None, keep_default_na=False, **options)
        uncomputed_cell = _first_uncomputed_cell(data) if is_excel else None
    except ImportError, MemoryError:
        raise
    # Every library for spreadsheets has its own errors for damaged files.
    except Exception as error:
        raise InputError(f"{where} is not a readable spreadsheet ({error}). Save it again") from None
    if uncomputed_cell:
        raise InputError(
            f"{where}: cell {uncomputed_cell} has a formula without a value. Open and save the file in a spreadsheet"
            " program, which computes the values"
        )
    if len(names) > 1:
        others = few(map(repr, names[1:]))
        warnings.warn(
            f"{where}: fedsim reads the first sheet, {names[0]!r}, and not {others}", FedsimWarning, stacklevel=2
        )
    return frame


def _first_uncomputed_cell(data: bytes) -> str | None:
    """Return the address of the first formula, such as "B2", if the formulas of an Excel file were never computed.

    Only the first sheet counts. Return None if it has no formulas, or if any of them has a stored value.
    """
    from openpyxl import load_workbook  # pyright: ignore[reportMissingModuleSource]

    def cells(data_only: bool) -> Any:
        """Iterate over the cells. With `data_only`, a cell with a formula holds its stored value instead."""
        sheet = load_workbook(io.BytesIO(data), read_only=True, data_only=data_only).worksheets[0]
        return (cell for row in sheet.iter_rows() for cell in row)

    first_formula = None
    for as_formula, as_value in zip(cells(data_only=False), cells(data_only=True), strict=True):
        is_formula = as_formula.data_type == "f"
        if is_formula:
            # A formula that was never computed has the value None and the default type "n" (number). One that gave an
            # empty text has the value None too, but another type.
            was_computed = as_value.value is not None or as_value.data_type != "n"
            if was_computed:
                return None
            first_formula = first_formula or as_formula.coordinate
    return first_formula
