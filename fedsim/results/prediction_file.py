"""The CSV file of `fedsim predict`."""

from __future__ import annotations

import csv
import io
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray

from fedsim.data.readers.categories import PLAIN_NUMBER
from fedsim.files import whole, writing
from fedsim.formats.text import no_formula
from fedsim.problems.outputs import Outputs

NUMBERS_PER_BLOCK = 1 << 18


def write_numbers(file: Path, values: NDArray[np.float64]) -> int:
    """Write the predictions of a regression, and return their number."""
    with writing(file), whole(file) as opened:
        pd.DataFrame(values.reshape(len(values), -1)).to_csv(opened, header=_header(values.shape[1:]), index=False)
    return len(values)


def write_classes(
    file: Path, outputs: NDArray[np.float64], meaning: Outputs, spellings: Mapping[str, str], with_probabilities: bool
) -> int:
    """Write the classes that a model's outputs predict, in the `spellings` of the training file. Return their number.

    Arrow formats the lines, because pandas needs longer for the probabilities than the model does.
    """
    classes = meaning.classes or range(2 if meaning.axis is None else outputs.shape[meaning.axis])
    # A spelling gets no apostrophe, so a folder must not pass off a formula as one.
    by_number = {float(number): text for number, text in spellings.items() if PLAIN_NUMBER.fullmatch(text)}
    names = [by_number.get(label, str(label)) for label in classes]
    texts = [no_formula(name) if isinstance(label, str) else name for label, name in zip(classes, names, strict=True)]
    cells = pyarrow.array([_line([text]) for text in texts])
    header = _header(meaning.label_shape) + [f"probability_{name}" for name in names if with_probabilities]

    numbered = replace(meaning, classes=range(len(classes)))
    size = 1 + NUMBERS_PER_BLOCK // outputs[0].size
    with writing(file), whole(file) as opened:
        opened.write(f"{_line(header)}{os.linesep}".encode())
        for begin in range(0, len(outputs), size):
            block = outputs[begin : begin + size]
            columns = [cells.take(numbers) for numbers in numbered.predicted_classes(block).reshape(len(block), -1).T]
            if with_probabilities:
                columns += [pyarrow.array(shares).cast(pyarrow.string()) for shares in meaning.probabilities(block).T]
            lines = pc.binary_join_element_wise(*columns, ",")  # type: ignore[attr-defined]
            text = pc.binary_join(pyarrow.ListArray.from_arrays([0, len(lines)], lines), os.linesep)  # type: ignore[attr-defined]
            opened.write(text[0].as_buffer())
            opened.write(os.linesep.encode())
    return len(outputs)


def _header(label_shape: Sequence[int]) -> list[str]:
    return [f"prediction_{k}" for k in range(math.prod(label_shape))] if label_shape else ["prediction"]


def _line(cells: Iterable[Any]) -> str:
    """Return cells with commas between them, and with quotes around those that need them."""
    text = io.StringIO()
    csv.writer(text).writerow(cells)
    return text.getvalue().removesuffix("\r\n")
