"""Text for small language models, as bytes."""

from __future__ import annotations

import tarfile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.formats.text import utf8


def load(name: str, base: Path) -> NDArray[np.uint8]:
    """Return a corpus: `python_docs` (part of every Python), a text file, or all texts of a tar archive.

    Raises:
        InputError: the file does not exist, or the archive has no .txt files.
    """
    if name == "python_docs":
        from pydoc_data.topics import topics

        return np.frombuffer("\n\n".join(topics[key] for key in sorted(topics)).encode(), np.uint8)
    file = base / name
    if not file.is_file():
        raise InputError(
            f"problem.corpus: there is no file {name!r}. Use python_docs (part of every Python), or a "
            "text file in the scenario's folder"
        )
    content = _joined(file) if tarfile.is_tarfile(file) else utf8(file.read_bytes())
    return np.frombuffer(content, np.uint8)


def _joined(archive: Path) -> bytes:
    """Return the .txt files of a tar archive in the order of their names, separated by line breaks."""
    with tarfile.open(archive) as tar:
        names = sorted(m.name for m in tar if m.isfile() and m.name.endswith(".txt"))
        if not names:
            raise InputError(f"problem.corpus: {archive.name}: contains no .txt files")
        files = [tar.extractfile(name) for name in names]
        return b"\n".join(utf8(file.read()) for file in files if file is not None)
