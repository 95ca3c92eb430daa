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
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.parallel.transport import Transport


class Slot(NamedTuple):
    """The two buffers of an edge in shared memory, `[dim]` each."""

    outgoing: NDArray
    incoming: NDArray


Slots = dict[int, Slot]
# Linux keeps the files of this folder in memory.
FOLDER = Path("/dev/shm")
SHORT = 1 << 14  # bytes up to which a message is sent over the connection, which is as fast
MAX_SHARED_BYTES = 1 << 28  # limit of the bytes that two ranks share
LINE = 64  # bytes of a cache line: no two buffers share one
# Random bytes that identify a file, because ranks in containers may have different folders of this name.
FILE_ID_BYTES = 32


def share(transport: Transport, edges: dict[int, list[int]], dim: int, dtype: np.dtype) -> Slots:
    """Return the buffers in shared memory, by edge. All ranks call this.

    An edge without buffers uses the connection between its ranks. This happens if messages are short, if the buffers
    would be too large, or if the two ranks cannot share memory.

    Args:
        edges: the edges to each rank on this host, in ascending order.
    """
    message_bytes = dim * dtype.itemsize
    slots: Slots = {}
    file_sizes = _file_size_by_peer(edges, message_bytes)
    for peer, memory in _memory_by_peer(transport, file_sizes).items():
        # Each edge has two consecutive buffers in the memory, one for each direction.
        for index, edge in enumerate(edges[peer]):
            from_lower_rank = np.frombuffer(memory, dtype, dim, _offset_of_buffer(2 * index, message_bytes))
            from_higher_rank = np.frombuffer(memory, dtype, dim, _offset_of_buffer(2 * index + 1, message_bytes))
            if transport.rank > peer:
                slots[edge] = Slot(outgoing=from_higher_rank, incoming=from_lower_rank)
            else:
                slots[edge] = Slot(outgoing=from_lower_rank, incoming=from_higher_rank)
    return slots


def _file_size_by_peer(edges_by_peer: dict[int, list[int]], message_bytes: int) -> dict[int, int]:
    """Return the bytes of the file to share with each peer. Leave out the peers for which sharing does not pay."""
    if message_bytes <= SHORT:
        return {}  # A connection is as fast.
    sizes = {}
    for peer, edges in edges_by_peer.items():
        n_buffers = 2 * len(edges)
        end_of_last_buffer = _offset_of_buffer(n_buffers, message_bytes)
        if end_of_last_buffer <= MAX_SHARED_BYTES:
            sizes[peer] = end_of_last_buffer
    return sizes


def _offset_of_buffer(index: int, message_bytes: int) -> int:
    """Return the byte at which a message buffer begins in a shared file.

    The first cache line, of `LINE` bytes, has the file's random id. Each buffer then starts at a new line.
    """
    padded_bytes = math.ceil(message_bytes / LINE) * LINE
    return LINE + index * padded_bytes


def _memory_by_peer(transport: Transport, sizes: dict[int, int]) -> dict[int, mmap.mmap]:
    """Share `sizes[peer]` bytes of memory with each peer, and return the memory by peer. All ranks call this.

    In each pair of ranks, the lower one creates a file, and the higher one opens it. A peer is left out unless both
    sides succeed.
    """
    rank = transport.rank
    memory: dict[int, mmap.mmap] = {}
    own_files: dict[int, tuple[Path, bytes]] = {}  # the path and the random id of the file for each higher peer
    try:
        for peer in sorted(peer for peer in sizes if peer > rank):
            with contextlib.suppress(OSError):
                path, memory[peer] = _create_file(sizes[peer])
                own_files[peer] = path, memory[peer][:FILE_ID_BYTES]

        # Open the files that lower peers have created for this rank.
        files_by_creator = transport.gather_objects(own_files)
        for peer in sorted(peer for peer in sizes if rank in files_by_creator[peer]):
            with contextlib.suppress(OSError, ValueError):
                path, file_id = files_by_creator[peer][rank]
                memory[peer] = _open_file(path, file_id, sizes[peer])

        # Every rank lists the peers for which it has memory. This waits for all ranks, so no file is deleted before its
        # peer has tried to open it.
        peers_by_rank = transport.gather_objects(list(memory))
    finally:
        for path, _ in own_files.values():
            path.unlink()  # Processes that have opened the file can still use it.
    return {peer: shared for peer, shared in memory.items() if rank in peers_by_rank[peer]}


def _create_file(size: int) -> tuple[Path, mmap.mmap]:
    """Create a file and reserve its memory, so that a full folder causes an error now and not later.

    The file starts with a random id. It lets the other rank check that it has opened this file, since ranks in
    containers may have different folders of the same name.
    """
    descriptor, name = tempfile.mkstemp(prefix="fedsim-", dir=FOLDER)
    try:
        os.posix_fallocate(descriptor, 0, size)
        shared = mmap.mmap(descriptor, size)
    except BaseException:
        os.unlink(name)
        raise
    finally:
        os.close(descriptor)
    shared[:FILE_ID_BYTES] = secrets.token_bytes(FILE_ID_BYTES)
    return Path(name), shared


def _open_file(file: Path, file_id: bytes, size: int) -> mmap.mmap:
    """Open another rank's file. Raise OSError or ValueError if it is missing or a different one."""
    descriptor = os.open(file, os.O_RDWR | os.O_NOFOLLOW)
    try:
        shared = mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)
    if shared[:FILE_ID_BYTES] != file_id:
        raise ValueError(f"{file} is not the file of the other rank")
    return shared
