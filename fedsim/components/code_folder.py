"""Folders with the Python code of a user's project."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

PROJECT = "pyproject.toml"


def python_files(folder: Path) -> Iterator[Path]:
    """Yield the Python files below a folder, without those of virtual environments."""
    for parent, subfolders, files in os.walk(folder):
        subfolders[:] = [name for name in subfolders if not _is_hidden_or_venv(Path(parent, name))]
        yield from (Path(parent, name) for name in files if name.endswith(".py"))


def _is_hidden_or_venv(folder: Path) -> bool:
    return folder.name.startswith(".") or (folder / "pyvenv.cfg").exists()


def sha256_of_code(folder: Path) -> str:
    """Return the SHA-256 of a project's Python files and of its `pyproject.toml`."""
    sha256 = hashlib.sha256()
    for file in sorted([folder / PROJECT, *python_files(folder)]):
        sha256.update(f"{file.relative_to(folder).as_posix()}\n".encode() + file.read_bytes())
    return sha256.hexdigest()
