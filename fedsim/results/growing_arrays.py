"""Checkpoint arrays that only grow, such as the record of all transfers. Each checkpoint appends the new part."""

from __future__ import annotations

import hashlib
import math
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy as np

NAMES = ("cluster.record.values", "cluster.record.lengths", "cluster.record.ranks")
FILE = re.compile(r"grown-\d{8,}-\w+\.bin")
Facts = dict[str, dict[str, Any]]


def save(root: Path, number: int, arrays: Mapping[str, np.ndarray], before: Facts) -> Facts:
    """Write each array to a file, and return for each name the file, type, shape and hash, which `load` needs.

    If an array begins with the values of the previous checkpoint, only the rest is appended to its file. The previous
    checkpoint stays valid, since its facts say how many bytes of the file belong to it.

    Args:
        root: the folder.
        number: number of the checkpoint, for the names of new files.
        arrays: the arrays, whose names are in `NAMES`.
        before: the facts that this function returned for the previous checkpoint.
    """
    facts: Facts = {}
    for name, array in arrays.items():
        content = _raw_bytes(array)
        old_entry = before.get(name)
        sha256, begins_with_old_array = _hash_and_compare(content, old_entry)
        if old_entry is not None and begins_with_old_array:
            file = root / old_entry["file"]
            n_kept_bytes = _n_bytes(old_entry) if file.exists() else 0
        else:
            file = root / _new_file_name(number, name)
            n_kept_bytes = 0
        _write_rest(file, content, n_kept_bytes)
        facts[name] = {"file": file.name, "type": array.dtype.str, "shape": array.shape, "sha256": sha256}
    return facts


def _raw_bytes(array: np.ndarray) -> memoryview:
    import numpy as np

    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _new_file_name(checkpoint_number: int, array_name: str) -> str:
    """Return a name such as `grown-00000007-values.bin` for the array `cluster.record.values`."""
    _, _, short_name = array_name.rpartition(".")
    return f"grown-{checkpoint_number:08d}-{short_name}.bin"


def _hash_and_compare(content: memoryview, old: Mapping[str, Any] | None) -> tuple[str, bool]:
    """Return the hash of an array's bytes, and whether they begin with the array of the previous checkpoint.

    `old` has the type, shape and hash of that array, or is None if there was none. One pass gives both results: it
    hashes as many bytes as the old array had, compares the hashes, and then continues with the rest.
    """
    n_old_bytes = _n_bytes(old) if old else 0
    sha256 = hashlib.sha256(content[:n_old_bytes])
    extends_old = old is not None and len(content) >= n_old_bytes and sha256.hexdigest() == old["sha256"]
    sha256.update(content[n_old_bytes:])
    return sha256.hexdigest(), extends_old


def _write_rest(file: Path, content: memoryview, n_kept_bytes: int) -> None:
    """Write `content` to the disk, except for its first `n_kept_bytes`, which the file already has."""
    with file.open("r+b" if n_kept_bytes else "wb") as opened:
        opened.seek(n_kept_bytes)
        opened.write(content[n_kept_bytes:])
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
            content = file.read(_n_bytes(entry))
        if hashlib.sha256(content).hexdigest() != entry["sha256"]:
            raise ValueError(f"{entry['file']} is not what was written")
        arrays[name] = np.frombuffer(content, np.dtype(entry["type"])).reshape(entry["shape"])
    return arrays


def _n_bytes(entry: Mapping[str, Any]) -> int:
    """Return the bytes of the array that an entry describes. Its type, such as "<f8", ends with the bytes per item."""
    return math.prod(entry["shape"]) * int(entry["type"][2:])
