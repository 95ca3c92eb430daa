"""The table that stands in for the folders of a study's short tuning runs, its trials.

Every line is a JSON object with the `name`, `facts`, `scenario`, `files` and `metrics` of a trial, and with a hash.
Files are in Base64, and each metric is a list, in which `inf`, `-inf` and `nan` are texts, and a missing value is null.
Lines are only appended, and the last intact one of a name is valid. So a killed process loses at most one line.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, NamedTuple

from fedsim.system.locks import alone

TABLE = "trials.jsonl"
_NAME = '{"name": '
_METRICS = ', "metrics": {'  # Its last occurrence in a line counts, since the metrics only contain lists.
_HASH = b', "sha256": "%s"}'
_HASH_BYTES = len(_HASH % (64 * b"0"))


class Row(NamedTuple):
    """Two JSON objects, each on one line. Most readers need not parse the long second one.

    Attributes:
        head: has the keys `name`, `facts` and `scenario`, in this order, and `files` if the trial has ended.
        metrics: has a list for each column.
    """

    head: str
    metrics: str = "{}"


def append(study_folder: Path, rows: Iterable[Row], waits_for_disk: bool = False) -> None:
    """Add rows to the table in a folder, which other processes may do, too."""
    contents = [f'{row.head.removesuffix("}")}, "metrics": {row.metrics}'.encode() for row in rows]
    lines = b"".join(content + _ending_of(content) + b"\n" for content in contents)
    with alone(study_folder), (study_folder / TABLE).open("a+b") as file:
        if file.seek(0, os.SEEK_END):
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":  # A killed process has left a part of a line.
                lines = b"\n" + lines
        file.write(lines)
        file.flush()
        if waits_for_disk:
            os.fsync(file.fileno())


def row_of(folder: Path) -> Row | None:
    """Return the valid row of the trial that would have this folder, or None."""
    table = _table_in(folder.parent)
    with suppress(FileNotFoundError, NotADirectoryError), table.path.open("rb") as file:
        # If the line has changed since it was indexed, the table is read again.
        for _ in range(2):
            offset = table.offsets(file).get(folder.name)
            if offset is None:
                return None
            file.seek(offset)
            if content := _intact_content(file.readline()):
                head, _, metrics = content.decode().rpartition(_METRICS)
                return Row(head + "}", "{" + metrics)
            table.index = _Index({})
    return None


def offsets_in(study_folder: Path) -> Mapping[str, int]:
    """Return the position of each trial's valid row by its name. It changes whenever the trial does."""
    table = _table_in(study_folder)
    with suppress(FileNotFoundError, NotADirectoryError), table.path.open("rb") as file:
        return table.offsets(file)
    return {}


class _Index(NamedTuple):
    """The offsets of the rows by name. The lines up to `end` are intact, and the last one has this `ending`."""

    offsets: Mapping[str, int]
    end: int = 0
    ending: bytes = b""
    n_bytes_read: int = 0


class _Table:
    """Remembers where the rows of a table are. Threads may share it, because an index never changes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.index = _Index({})

    def offsets(self, file: IO[bytes]) -> Mapping[str, int]:
        """Return the offsets of the valid rows, after reading the lines that are new in the open file."""
        index = self.index
        file.seek(index.end - len(index.ending))
        if file.read(len(index.ending)) != index.ending:  # Another table has replaced this one.
            index = _Index({})
        is_unchanged = os.fstat(file.fileno()).st_size == index.n_bytes_read
        if is_unchanged and index.end:
            return index.offsets

        offsets = dict(index.offsets)
        offset, end, ending = file.seek(index.end), index.end, index.ending
        for line in file:
            if content := _intact_content(line):
                name, _ = json.JSONDecoder().raw_decode(content.decode(), len(_NAME))
                offsets[name] = offset
                # The next call returns to a damaged line, which another host may still be writing.
                if offset == end:
                    end, ending = offset + len(line), line[-_HASH_BYTES:]
            offset += len(line)
        self.index = _Index(offsets, end, ending, n_bytes_read=offset)
        return offsets


@lru_cache(maxsize=16)
def _table_in(study_folder: Path) -> _Table:
    return _Table(study_folder / TABLE)


def _ending_of(content: bytes) -> bytes:
    return _HASH % hashlib.sha256(content).hexdigest().encode()


def _intact_content(line: bytes) -> bytes:
    """Return a line without its hash, or nothing if it is incomplete or damaged."""
    stripped = line.rstrip()
    content = stripped[:-_HASH_BYTES]
    return content if line.endswith(b"\n") and stripped[-_HASH_BYTES:] == _ending_of(content) else b""
