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
from collections.abc import Iterator, Sequence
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
    with _files_for_higher_peers(transport.rank, sizes) as (created_memory, paths_and_ids):
        paths_and_ids_by_rank = transport.gather_objects(paths_and_ids)
        opened_memory = _open_files_of_lower_peers(paths_and_ids_by_rank, transport.rank, sizes)
        # This waits for all ranks, so no file is deleted before its peer has tried to open it.
        return _confirmed_by_peers(transport, created_memory | opened_memory)


@contextlib.contextmanager
def _files_for_higher_peers(
    own_rank: int, sizes: dict[int, int]
) -> Iterator[tuple[dict[int, mmap.mmap], dict[int, tuple[Path, bytes]]]]:
    """Create a file of `sizes[peer]` bytes for each peer with a higher rank, and delete the files after the block.

    Yield two dictionaries by peer: the file's memory, and the path and the random id with which the peer can open it.
    A peer is left out if its file cannot be created.
    """
    memory = {}
    paths_and_ids = {}
    try:
        for peer in sorted(peer for peer in sizes if peer > own_rank):
            with contextlib.suppress(OSError):
                path, memory[peer] = _create_file(sizes[peer])
                file_id = memory[peer][:FILE_ID_BYTES]  # Every file starts with its id.
                paths_and_ids[peer] = path, file_id
        yield memory, paths_and_ids
    finally:
        for path, _ in paths_and_ids.values():
            path.unlink()  # Processes that have opened the file can still use it.


def _confirmed_by_peers(transport: Transport, memory_by_peer: dict[int, mmap.mmap]) -> dict[int, mmap.mmap]:
    """Return `memory_by_peer` without the peers that have failed to map the same memory. All ranks call this."""
    # Every rank lists the partners for which it has memory. A peer has succeeded if its list contains this rank.
    partners_by_rank = transport.gather_objects(list(memory_by_peer))
    return {peer: memory for peer, memory in memory_by_peer.items() if transport.rank in partners_by_rank[peer]}


def _open_files_of_lower_peers(
    created_files: Sequence[dict[int, tuple[Path, bytes]]], own_rank: int, sizes: dict[int, int]
) -> dict[int, mmap.mmap]:
    """Open the files that peers have created for this rank, and return the memory by peer. Leave out those that fail.

    `created_files[creator][reader]` is the path and the random id of the file that one rank has created for another.
    """
    memory = {}
    creators = sorted(peer for peer in sizes if own_rank in created_files[peer])
    for peer in creators:
        with contextlib.suppress(OSError, ValueError):
            file, file_id = created_files[peer][own_rank]
            memory[peer] = _open_file(file, file_id, sizes[peer])
    return memory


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
