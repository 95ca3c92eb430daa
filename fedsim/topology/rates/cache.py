"""Cache for results that take long to compute. The key is a hash of the input.

The files are stored in `fedsim.files.cache_folder`.
"""

from __future__ import annotations

import hashlib
import os
import sys
import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.files import cache_folder, unique_path

VERSION = 3  # increase this number if the results of a solver change


def load(kind_of_result: str, inputs: tuple[Any, ...]) -> dict[str, np.ndarray] | None:
    """Return the cached result for these inputs, or None if there is none. A damaged file is reported and ignored."""
    path = _file_of(kind_of_result, inputs)
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as saved:
            arrays = dict(saved)
        stored_hash = str(arrays.pop("sha256"))
        if stored_hash == _hash(arrays):
            return arrays
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile, zlib.error:
        pass
    # Either reading has failed, or the hash differs.
    print(f"fedsim: {path} is damaged, or cannot be read: solving again", file=sys.stderr)
    return None


def save(kind_of_result: str, inputs: tuple[Any, ...], arrays: dict[str, np.ndarray]) -> None:
    """Save the arrays for this input. If the cache is not writable, nothing happens."""
    path = _file_of(kind_of_result, inputs)
    temporary = unique_path(path.parent)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary.touch(mode=0o600, exist_ok=False)
    except OSError:
        return
    try:
        with temporary.open("wb") as file:
            np.savez(file, sha256=np.array(_hash(arrays)), **arrays)  # type: ignore[arg-type]
        os.replace(temporary, path)
    except OSError:  # for example, if the disk is full
        temporary.unlink()


def _hash(arrays: dict[str, np.ndarray]) -> str:
    digest = hashlib.sha256()
    for name in sorted(arrays):
        digest.update(f"{name} {arrays[name].dtype.str} {arrays[name].shape} ".encode() + arrays[name].tobytes())
    return digest.hexdigest()


def _file_of(kind_of_result: str, inputs: tuple[Any, ...]) -> Path:
    """Return the file of a result, whose name is a hash of everything that it depends on."""
    digest = hashlib.sha256(f"{kind_of_result} {VERSION}".encode())
    for item in inputs:
        array = np.asarray(item)
        digest.update(f"{array.dtype.kind} {array.shape} ".encode())
        is_text = array.dtype.kind in "US"
        digest.update(str(item).encode() if is_text else np.ascontiguousarray(array).tobytes())
    return cache_folder() / kind_of_result / f"{digest.hexdigest()[:32]}.npz"
