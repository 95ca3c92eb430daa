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
    """Let `open` and `torch.save` write to temporary copies. Within the context, `open` also reads these."""
    real_open = builtins.open
    real_save = torch.save
    copies: dict[Path, Path] = {}
    written: list[tuple[IO[Any], Path]] = []

    def place(file: Any, writes: bool) -> Any:
        """Return the copy of a file, which its first writing creates, or else the file itself."""
        if not isinstance(file, str | os.PathLike):
            return file
        path = Path(file).resolve()
        is_plain = path.is_file() or (path.parent.is_dir() and not path.exists())
        if writes and is_plain and path not in copies and CACHES.isdisjoint(path.parts):
            copy = Path(folder) / f"{len(copies)}{path.suffix}"
            if path.exists():
                with real_open(path, "rb") as source, real_open(copy, "wb") as target:
                    shutil.copyfileobj(source, target)
            copies[path] = copy
        return copies.get(path, file)

    def opened(file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        # A function that opens the file itself, as that of `tempfile` does, knows its place.
        if options.get("opener"):
            target = file
        else:
            writes = any(letter in mode for letter in "wax+")
            target = place(file, writes)
        stream = real_open(target, mode, *arguments, **options)
        if target is not file and stream.writable():
            written.append((stream, Path(file).resolve()))
        return stream

    def saved(obj: Any, f: Any, *arguments: Any, **options: Any) -> None:
        real_save(obj, place(f, writes=True), *arguments, **options)

    with ExitStack() as contexts:
        folder = contexts.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        contexts.callback(_reconnect, written)
        for module, name, function in ((builtins, "open", opened), (io, "open", opened), (torch, "save", saved)):
            contexts.enter_context(patch.object(module, name, function))
        yield


def _reconnect(written: list[tuple[IO[Any], Path]]) -> None:
    """Let files that stay open, such as logs, continue at the end of the real ones."""
    for stream, path in written:
        if not stream.closed:
            stream.flush()
            with path.open("ab") as real:
                os.dup2(real.fileno(), stream.fileno())
