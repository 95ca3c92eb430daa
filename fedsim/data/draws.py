"""Random numbers for data and partitions: one counter-based stream per (seed, purpose, node)."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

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
    matrices = [array.reshape(n, -1) for array in arrays]  # Writing to these views fills the arrays.
    # A row of the buffer has one node's numbers for all arrays, side by side. One call for each node is faster than one
    # for each of its arrays.
    column_bounds = np.cumsum([0, *(matrix.shape[1] for matrix in matrices)])
    streams = generators(seed, purpose, range(n))
    buffer = np.empty((min(NODES_PER_BLOCK, n), column_bounds[-1]))
    for first_node in range(0, n, NODES_PER_BLOCK):
        end_node = min(first_node + NODES_PER_BLOCK, n)
        block = buffer[: end_node - first_node]
        for row in block:
            rng_of_node = next(streams)
            rng_of_node.standard_normal(out=row)
        for matrix, (first_column, end_column) in zip(matrices, pairwise(column_bounds), strict=True):
            matrix[first_node:end_node] = block[:, first_column:end_column]
