"""Keeps the files of an app unchanged during a call that only prepares a process.

Such a call repeats one that has already been made. If the client keeps a state in files, it would change it twice.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any
from unittest.mock import patch

import torch

# Libraries keep data sets there, which later calls need.
CACHES = {".cache", "Caches"}


@contextmanager
def writing_to_copies() -> Iterator[None]:
    """Protect the files that an app writes, by redirecting `open` and `torch.save` to temporary copies of them.

    Within the context, `open` also reads a file from its copy once that exists. At the end, the copies are deleted.
    Streams that are still open then, such as logs, are reconnected to the real files.
    """
    with ExitStack() as contexts:
        folder = contexts.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        copies = _Copies(Path(folder))
        contexts.callback(_reconnect, copies.streams_and_originals)
        contexts.enter_context(patch.object(builtins, "open", copies.open))
        contexts.enter_context(patch.object(io, "open", copies.open))
        contexts.enter_context(patch.object(torch, "save", copies.save))
        yield


class _Copies:
    """Replacements of `open` and `torch.save` that use copies in a folder for the files that are written.

    Attributes:
        streams_and_originals: the streams that write to a copy, each with the path of the real file.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        # The caller is about to replace both functions by this object's methods, which still need the real ones.
        self._real_open = builtins.open
        self._real_save = torch.save
        self._copy_by_original: dict[Path, Path] = {}
        self.streams_and_originals: list[tuple[IO[Any], Path]] = []

    def open(self, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        """Open a file as the built-in `open` does, but send writes to a temporary copy, which later reads use too."""
        # A custom opener, such as that of `tempfile`, chooses the file itself, so it is not redirected.
        if options.get("opener"):
            return self._real_open(file, mode, *arguments, **options)
        target = self._target(file, writes=any(letter in mode for letter in "wax+"))
        stream = self._real_open(target, mode, *arguments, **options)
        is_redirected = target is not file
        if is_redirected and stream.writable():
            # If the stream is still open when the copies are deleted, it must be reconnected to the real file.
            self.streams_and_originals.append((stream, Path(file).resolve()))
        return stream

    def save(self, obj: Any, f: Any, *arguments: Any, **options: Any) -> None:
        """Save an object as `torch.save` does, but to the copy of the file."""
        self._real_save(obj, self._target(f, writes=True), *arguments, **options)

    def _target(self, file: Any, writes: bool) -> Any:
        """Return the file to use in place of `file`, by copy-on-write.

        The first write to a protected file creates a copy, which all later accesses use. A file descriptor or an open
        stream is returned unchanged.
        """
        if not isinstance(file, str | os.PathLike):
            return file
        path = Path(file).resolve()
        if _needs_protection(path) and writes and path not in self._copy_by_original:
            self._make_copy(path)
        return self._copy_by_original.get(path, file)

    def _make_copy(self, path: Path) -> None:
        """Choose the place of a file's copy, and fill it if the file exists."""
        copy = self._folder / f"{len(self._copy_by_original)}{path.suffix}"
        if path.exists():
            with self._real_open(path, "rb") as source, self._real_open(copy, "wb") as target:
                shutil.copyfileobj(source, target)
        self._copy_by_original[path] = copy


def _needs_protection(path: Path) -> bool:
    """Return whether a path is an ordinary file or can become one, and lies outside the caches of libraries."""
    is_ordinary = path.is_file() or (path.parent.is_dir() and not path.exists())
    return is_ordinary and CACHES.isdisjoint(path.parts)


def _reconnect(streams_and_originals: list[tuple[IO[Any], Path]]) -> None:
    """Redirect the streams that are still open, such as logs, from their temporary copies to the real files.

    Later writes are appended to these files.
    """
    for stream, path in streams_and_originals:
        if not stream.closed:
            stream.flush()
            with path.open("ab") as real:
                os.dup2(real.fileno(), stream.fileno())
