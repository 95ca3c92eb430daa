"""Trace of a live run: the events of every node, in order. `replay` repeats the run from it, identical bit for bit."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.files import whole

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

FOLDER = "trace"
_ENTRY, _ENTRY_TYPE = struct.Struct("=ibdiq"), np.dtype("i4,i1,f8,i4,i8")  # the columns of a `Trace`


class Trace(NamedTuple):
    """Events, ordered for each node: node number, kind, time (of the node's clock), edge, and number of the offer."""

    node: NDArray[np.int32]
    kind: NDArray[np.int8]
    time: NDArray[np.float64]
    edge: NDArray[np.int32]
    number: NDArray[np.int64]


class Log:
    """Records events. The caller holds the lock that protects the state."""

    def __init__(self) -> None:
        self._entries = bytearray()

    def add(self, node: int, kind: int, time: float, edge: int = -1, number: int = -1) -> None:
        """Record one event."""
        self._entries += _ENTRY.pack(node, kind, time, edge, number)

    def take(self) -> Trace:
        """Return the events since the last call, and remove them."""
        entries = np.frombuffer(self._entries, _ENTRY_TYPE)
        self._entries = bytearray()
        return Trace(*(entries[name].copy() for name in _ENTRY_TYPE.names or ()))


def write(root: Path, part: int, mine: Trace, layout: Layout) -> None:
    """Write the events of all ranks as one part of the trace. All ranks call this, and rank 0 writes."""
    by_rank = layout.transport.gather_on_root(mine)
    if by_rank is None:
        return
    merged = Trace(*map(np.concatenate, zip(*by_rank, strict=True)))
    (root / FOLDER).mkdir(exist_ok=True)
    with whole(root / FOLDER / f"{part:06d}.npz") as file:
        np.savez(file, **merged._asdict())


def load(root: Path, parts: int) -> Trace:
    """Load the first `parts` parts of a run's trace. An interrupted run may have left further parts, which are ignored.

    Raises:
        InputError: the run has no complete trace.
    """
    files = [root / FOLDER / f"{part:06d}.npz" for part in range(parts)]
    if not parts or not all(file.exists() for file in files):
        raise InputError(
            f"{root}: there is no complete trace. Only finished runs in real time have one (schedule: {{kind: live}})"
        )
    traces = [_read(file) for file in files]
    return Trace(*(np.concatenate(pieces_of_column) for pieces_of_column in zip(*traces, strict=True)))


def _read(source: Path) -> Trace:
    with np.load(source, allow_pickle=False) as file:
        return Trace(*(file[name] for name in Trace._fields))
