"""Text for small language models, as bytes."""

from __future__ import annotations

import tarfile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.formats.compressed import opened
from fedsim.formats.text import utf8


def load(name: str, base: Path) -> NDArray[np.uint8]:
    """Return a corpus: `python_docs` (part of every Python), a text file, or all texts of a tar archive.

    The file may be compressed.

    Raises:
        InputError: the file does not exist or cannot be unpacked, or the archive has no .txt files.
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
    if tarfile.is_tarfile(file):
        return np.frombuffer(_joined(file), np.uint8)
    with opened(file, where=f"problem.corpus: {name}") as text:
        return np.frombuffer(utf8(text.read()), np.uint8)


def with_samples_at_end(text: NDArray[np.uint8], count: int, length: int) -> NDArray[np.uint8]:
    """Cut a text into `count` equal parts, and move the last `length` bytes of each one to the end of the text."""
    ends = len(text) * np.arange(1, count + 1) // count
    places = (ends[:, None] + np.arange(-length, 0)).ravel()
    return np.concatenate([np.delete(text, places), text[places]])


def _joined(archive: Path) -> bytes:
    """Return the .txt files of a tar archive in the order of their names, separated by line breaks."""
    text_by_name = dict[str, bytes]()
    with tarfile.open(archive) as tar:
        # Members are read in the order of the archive, because each step back would unpack it from the start.
        for member in tar:
            is_text = member.isfile() and member.name.endswith(".txt")
            if is_text and (file := tar.extractfile(member)) is not None:
                text_by_name[member.name] = utf8(file.read())
    if not text_by_name:
        raise InputError(f"problem.corpus: {archive.name}: contains no .txt files")
    return b"\n".join(text_by_name[name] for name in sorted(text_by_name))
