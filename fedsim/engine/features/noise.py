"""Secret random numbers: reproducible streams for research, or the operating system's entropy."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.streams import Streams

if TYPE_CHECKING:
    from fedsim.parallel.layout import Layout

# Every random stream needs a node number. Numbers that are common to all nodes use that of node 0.
COMMON = np.zeros(1, np.int64)


class Noise:
    """Normal and uniform random numbers, separate for each row of a rank, or the same for all.

    Args:
        seed: seed of the reproducible streams (Philox, with separate purposes); None: use the operating system's
            entropy.
    """

    def __init__(self, layout: Layout, seed: int | None) -> None:
        self._layout = layout
        self._streams = None if seed is None else Streams(seed)

    def common_normal(self, purpose: str, step: int, count: int) -> NDArray[np.float64]:
        """Return `[1, count]` standard normals, the same on every rank."""
        if self._streams is not None:
            return self._streams.normal(f"privacy {purpose}", COMMON, step, count)
        return self._from_rank_0(system_normal, count)[None]

    def normal(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return `[nodes, count]` standard normals, a stream per worker."""
        if self._streams is not None:
            return self._streams.normal(f"privacy {purpose} of workers", nodes, step, count)
        # A worker's noise must not leave its process, because other workers could subtract it from its messages.
        return system_normal(len(nodes) * count).reshape(len(nodes), count)

    def of_edges(self, purpose: str, step: int, count: int, edges: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return `[edges, count]` standard normals, a stream per edge number. The ranks of both ends get the same."""
        assert self._streams is not None
        return self.normal(f"{purpose} on edges", step, count, edges)

    def uniform(self, purpose: str, step: int, count: int, nodes: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return `[nodes, count]` uniforms in [0, 1), a stream per worker."""
        if self._streams is not None:
            return self._streams.uniform(f"privacy {purpose}", nodes, step, count)
        return system_uniform(len(nodes) * count).reshape(len(nodes), count)

    def common_uniform(self, purpose: str, step: int, count: int) -> NDArray[np.float64]:
        """Return `[count]` uniforms in [0, 1), the same on every rank."""
        if self._streams is not None:
            return self._streams.uniform(f"privacy {purpose}", COMMON, step, count)[0]
        return self._from_rank_0(system_uniform, count)

    def _from_rank_0(self, draw: Callable[[int], NDArray[np.float64]], count: int) -> NDArray[np.float64]:
        """Return `count` random numbers that rank 0 samples, and sends to all."""
        return self._layout.transport.broadcast_object(draw(count) if self._layout.rank == 0 else None)


def system_uniform(count: int) -> NDArray[np.float64]:
    """Return uniforms in [0, 1) with 53 bits each from the operating system."""
    words = np.frombuffer(os.urandom(8 * count), np.uint64)
    # A float64 has 53 significant bits, so drop 11 of each word's 64 bits.
    return (words >> np.uint64(11)).astype(np.float64) * 2.0**-53


def system_normal(count: int) -> NDArray[np.float64]:
    """Return standard normals from the operating system's entropy (Box and Muller)."""
    n_pairs = (count + 1) // 2  # Each pair of uniforms gives two normals.
    first = system_uniform(n_pairs)
    second = system_uniform(n_pairs)
    radius = np.sqrt(-2 * np.log1p(-first))  # This is log(1 - u), which is finite even for u = 0.
    angle = 2 * np.pi * second
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]
