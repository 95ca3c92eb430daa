"""The help texts of Python 3.11.7, of which every 20th block of 1,000 characters is held out.

`help_texts.txt.xz` has the values of `pydoc_data.topics` in the order of their names, so that the test does not depend
on the interpreter. They are Copyright (c) 2001-2023 Python Software Foundation, All Rights Reserved, and are used under
the PSF License Agreement, which `help_texts.license` contains.
"""

from __future__ import annotations

import lzma
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

import numpy as np

from fedsim.data.source import LoadContext, Source
from fedsim.data.table import Data
from fedsim.data.texts import records


@dataclass(frozen=True, kw_only=True)
class HelpTexts(Source):
    """The training and test data of the independent program in `test_language.py`."""

    kind: ClassVar[str] = "help_texts"

    def read(self, around: LoadContext) -> Data:
        text = lzma.decompress(Path(__file__).with_suffix(".txt.xz").read_bytes()).decode()
        blocks = [text[begin : begin + 1000] for begin in range(0, len(text), 1000)]
        alphabet = "".join(sorted(set(text)))
        parts = []
        for held_out in (False, True):
            part = "".join(block for place, block in enumerate(blocks) if (place % 20 == 19) == held_out)
            # With all characters at the end, both parts have the same codes. These records are removed again.
            data, count = records({"all": part + alphabet}, 32, self.kind), (len(part) - 1) // 32
            parts.append(replace(data, features=data.features[:count], labels=np.zeros(count, np.int64), columns={}))
        return replace(parts[0], held_out=parts[1])
