"""Trace of a live run: the events of every node, in order. `replay` repeats the run from it, identical bit for bit."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.files import whole

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

FOLDER = "trace"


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
        self._entries: list[tuple[int, int, float, int, int]] = []

    def add(self, node: int, kind: int, time: float, edge: int = -1, number: int = -1) -> None:
        """Record one event."""
        self._entries.append((node, kind, time, edge, number))

    def take(self) -> Trace:
        """Return the events since the last call, and remove them."""
        empty_columns = [()] * len(Trace._fields)
        columns = zip(*self._entries, strict=True) if self._entries else empty_columns
        nodes, kinds, times, edges, offer_numbers = columns
        self._entries = []
        return Trace(
            node=np.array(nodes, np.int32),
            kind=np.array(kinds, np.int8),
            time=np.array(times, np.float64),
            edge=np.array(edges, np.int32),
            number=np.array(offer_numbers, np.int64),
        )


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
