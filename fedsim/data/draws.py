"""Random numbers for data and partitions: one counter-based stream per (seed, purpose, node)."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

NODES_PER_BLOCK = 1024  # number of nodes whose random numbers fit into the processor's cache


def generator(seed: int, purpose: str, node: int = 0) -> np.random.Generator:
    """Return a new Philox generator that depends only on the arguments.

    The node number is the highest word of the counter. Therefore, the streams of different nodes never overlap, and the
    data of a node do not depend on the number of nodes.

    Args:
        seed: random seed, `0 <= seed < 2**64`.
        purpose: a name for the use of the stream, such as "partition".
        node: node number.
    """
    key = np.array([seed, zlib.crc32(purpose.encode())], dtype=np.uint64)
    counter = np.array([0, 0, 0, node], dtype=np.uint64)
    return np.random.Generator(np.random.Philox(key=key, counter=counter))


def generators(seed: int, purpose: str, nodes: Iterable[int]) -> Iterator[np.random.Generator]:
    """Yield `generator(seed, purpose, node)` for each node.

    All of them are the same object, which each step sets to the next stream. Creating a new generator would take longer
    than sampling a few records.
    """
    rng = generator(seed, purpose)
    state = rng.bit_generator.state
    for node in nodes:
        # The streams of the nodes differ only in the last word of the counter.
        state["state"]["counter"][3] = node
        rng.bit_generator.state = state
        yield rng


def fill_with_normals(seed: int, purpose: str, arrays: Sequence[NDArray[np.float64]]) -> None:
    """Fill arrays `[n, ...]` with standard normal numbers. Node i samples its rows of all arrays from its stream."""
    n = len(arrays[0])
    flat = [array.reshape(n, -1) for array in arrays]
    # A row of the buffer has one node's numbers for all arrays, side by side. One call for each node is faster than one
    # for each of its arrays.
    column_offsets = np.cumsum([0, *(array.shape[1] for array in flat)])
    streams = generators(seed, purpose, range(n))
    buffer = np.empty((min(NODES_PER_BLOCK, n), column_offsets[-1]))
    for begin in range(0, n, NODES_PER_BLOCK):
        n_in_block = min(NODES_PER_BLOCK, n - begin)
        block = buffer[:n_in_block]
        # `zip` takes one stream for each row. The next block continues with the stream of the next node.
        for row, rng in zip(block, streams, strict=False):
            rng.standard_normal(out=row)
        for array, first, end in zip(flat, column_offsets[:-1], column_offsets[1:], strict=True):
            array[begin : begin + len(block)] = block[:, first:end]
