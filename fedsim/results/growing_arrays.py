"""Checkpoint arrays that only grow, such as the record of all transfers. Each checkpoint appends the new part."""

from __future__ import annotations

import hashlib
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.files import patiently

if TYPE_CHECKING:
    import numpy as np

NAMES = ("cluster.record.values", "cluster.record.lengths", "cluster.record.ranks")
FILE = re.compile(r"grown-\d{8,}-\w+\.bin")
Facts = dict[str, dict[str, Any]]


def save(root: Path, number: int, arrays: Mapping[str, np.ndarray], before: Facts) -> Facts:
    """Write arrays to files in a folder, and return the facts that `load` needs, by name.

    If an array begins with the values of the previous checkpoint, only the rest is appended to its file. The previous
    checkpoint stays valid, since it contains the length of its part.

    Args:
        root: the folder.
        number: number of the checkpoint, for the names of new files.
        arrays: the arrays, whose names are in `NAMES`.
        before: the facts that this function returned for the previous checkpoint.
    """
    import numpy as np

    facts: Facts = {}
    for name, array in arrays.items():
        # All sizes and offsets below count bytes.
        content = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
        old = before.get(name)
        old_size = _size(old) if old else 0
        # The hash first covers the old length, to test whether that part is unchanged, and later the whole array.
        sha256 = hashlib.sha256(content[:old_size])
        file = root / f"grown-{number:08d}-{name.rpartition('.')[2]}.bin"
        kept_bytes = 0
        if old is not None and len(content) >= old_size and sha256.hexdigest() == old["sha256"]:
            file = root / old["file"]
            if file.exists():
                kept_bytes = old_size
        _write_rest(file, content, kept_bytes)
        sha256.update(content[old_size:])
        facts[name] = {"file": file.name, "type": array.dtype.str, "shape": array.shape, "sha256": sha256.hexdigest()}
    return facts


def _write_rest(file: Path, content: memoryview, kept_bytes: int) -> None:
    """Write `content` to the disk, except for its first `kept_bytes`, which the file already has."""
    with file.open("r+b" if kept_bytes else "wb") as opened:
        opened.seek(kept_bytes)
        opened.write(content[kept_bytes:])
        opened.flush()
        os.fsync(opened.fileno())


def load(root: Path, facts: Facts) -> dict[str, np.ndarray]:
    """Return the arrays of a checkpoint.

    Raises:
        ValueError: the content of a file has changed.
        OSError: a file cannot be read.
    """
    import numpy as np

    arrays = {}
    for name, entry in facts.items():
        if not FILE.fullmatch(entry["file"]):
            raise ValueError(f"it names {entry['file']!r}")
        with (root / entry["file"]).open("rb") as file:
            content = file.read(_size(entry))
        if hashlib.sha256(content).hexdigest() != entry["sha256"]:
            raise ValueError(f"{entry['file']} is not what was written")
        arrays[name] = np.frombuffer(content, np.dtype(entry["type"])).reshape(entry["shape"])
    return arrays


def remove_others(root: Path, kept: list[Facts]) -> None:
    """Remove the files that no checkpoint needs any more."""
    needed = {entry["file"] for facts in kept for entry in facts.values()}
    for file in root.glob("grown-*"):
        if file.name not in needed:
            patiently(file.unlink)


def _size(facts: Mapping[str, Any]) -> int:
    return math.prod(facts["shape"]) * int(facts["type"][2:])
