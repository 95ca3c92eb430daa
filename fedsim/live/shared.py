"""Shared memory for long messages between ranks on one machine. Connections only carry the headers.

Every edge between two such ranks has two buffers, one for the messages of each end. An end writes its next message only
after the other end has read the last one: an offer is answered first, and an answer arrives before the next offer. So
the buffers need no lock.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import secrets
import tempfile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedsim.parallel.transport import Transport

Slots = dict[int, tuple[NDArray, NDArray]]
# Linux keeps the files of this folder in memory.
FOLDER = Path("/dev/shm")
SHORT = 1 << 14  # bytes up to which a message is sent over the connection, which is as fast
ROOM = 1 << 28  # limit of the bytes that two ranks share
LINE = 64  # bytes of a cache line: no two buffers share one
# Random bytes that identify a file, because ranks in containers may have different folders of this name.
MARK = 32


def share(transport: Transport, edges: dict[int, list[int]], dim: int, dtype: np.dtype) -> Slots:
    """Return the shared buffers of each edge: for messages `[dim]` of this rank, and of the other. All ranks call this.

    Edges are left out if their messages are short or too many, or if the two ranks cannot share memory. Their messages
    are sent over connections.

    Args:
        edges: the edges to each rank on this host, in ascending order.
    """
    message_bytes = dim * dtype.itemsize
    # Each message starts at a new cache line.
    width = math.ceil(message_bytes / LINE) * LINE
    # The file of a pair has one line for its mark, and then two messages for each edge, the lower rank's first.
    sizes = {rank: LINE + 2 * width * len(of_pair) for rank, of_pair in edges.items()}
    wanted_sizes = {rank: size for rank, size in sizes.items() if message_bytes > SHORT and size <= ROOM}
    slots: Slots = {}
    for rank, memory in _memory_by_peer(transport, wanted_sizes).items():
        for place, edge in enumerate(edges[rank]):
            offset = LINE + 2 * width * place
            of_lower = np.frombuffer(memory, dtype, dim, offset)
            of_higher = np.frombuffer(memory, dtype, dim, offset + width)
            slots[edge] = (of_higher, of_lower) if rank < transport.rank else (of_lower, of_higher)
    return slots


def _memory_by_peer(transport: Transport, sizes: dict[int, int]) -> dict[int, mmap.mmap]:
    """Return shared memory of these sizes for the ranks with which both sides could map it. All ranks call this."""
    memory = {}
    files = {}
    try:
        # In each pair, the lower rank creates the file, and the higher rank opens it.
        for rank in sorted(rank for rank in sizes if rank > transport.rank):
            with contextlib.suppress(OSError):
                files[rank], memory[rank] = _create_file(sizes[rank])
        offers = transport.gather_objects({rank: (files[rank], memory[rank][:MARK]) for rank in memory})
        for rank in sorted(rank for rank in sizes if transport.rank in offers[rank]):
            with contextlib.suppress(OSError, ValueError):
                file, mark = offers[rank][transport.rank]
                memory[rank] = _open_file(file, mark, sizes[rank])
        mapped_by_rank = transport.gather_objects(list(memory))
    finally:
        for file in files.values():
            file.unlink()  # Processes that have opened the file can still use it.
    return {rank: shared for rank, shared in memory.items() if transport.rank in mapped_by_rank[rank]}


def _create_file(size: int) -> tuple[Path, mmap.mmap]:
    """Create a file and reserve its memory, so that a full folder causes an error now and not later."""
    descriptor, name = tempfile.mkstemp(prefix="fedsim-", dir=FOLDER)
    try:
        os.posix_fallocate(descriptor, 0, size)
        shared = mmap.mmap(descriptor, size)
    except BaseException:
        os.unlink(name)
        raise
    finally:
        os.close(descriptor)
    shared[:MARK] = secrets.token_bytes(MARK)
    return Path(name), shared


def _open_file(file: Path, mark: bytes, size: int) -> mmap.mmap:
    """Open another rank's file. Raise OSError or ValueError if it is missing or a different one."""
    descriptor = os.open(file, os.O_RDWR | os.O_NOFOLLOW)
    try:
        shared = mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)
    if shared[:MARK] != mark:
        raise ValueError(f"{file} is not the file of the other rank")
    return shared
