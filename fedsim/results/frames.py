"""The frames of a run on a graph: the error of each node and the traffic of each edge, at some observations."""

from __future__ import annotations

import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.files import whole
from fedsim.results.folder import FRAMES

if TYPE_CHECKING:
    from numpy.typing import NDArray

# Largest number of nodes for which a layout is optimised. That of larger graphs is a projection, which is faster.
MAX_OPTIMISED_NODES = 150
LOG_ROUNDING_ERROR = -10  # bounds the logarithm of the squared distance of equal float32 models to their mean
N_PIVOTS = 30  # nodes from which the distances of this projection are measured


@dataclass(frozen=True)
class Frames:
    """The content of `frames.npz`. Nodes and edges have the numbers of the topology.

    Attributes:
        rows: `[frames]`, the row of each frame in the table of metrics.
        clock: `[frames]`, its round or time.
        log_error: `[frames, n]`, decimal logarithm of the squared distance to the optimum, or else to the mean model.
        bytes: `[frames, m]`, the bytes that each edge has carried so far, in both directions.
        edges: `[m, 2]`, the ends of the edges.
        places: `[n, 2]`, the coordinates of the nodes. It is empty if the topology has none.
        names: `[n]`, the names of the nodes. It is empty if they only have numbers.
        byzantine: numbers of the Byzantine nodes.
        metric: `distance` or `consensus`, which is the mean error of the other nodes.
    """

    rows: NDArray[np.int64]
    clock: NDArray[np.float64]
    log_error: NDArray[np.float16]
    bytes: NDArray[np.float32]
    edges: NDArray[np.int32]
    places: NDArray[np.float32]
    names: NDArray[np.str_]
    byzantine: NDArray[np.int64]
    metric: str

    @property
    def label(self) -> str:
        """The meaning of a node's error, in words."""
        return f"squared distance to {'optimum' if self.metric == 'distance' else 'mean model'}"

    def write(self, folder: Path) -> None:
        """Replace the file in the folder of a run."""
        with whole(folder / FRAMES) as file:
            np.savez(file, **vars(self))

    def at(self, clock: float) -> int:
        """Return the index of the last frame up to a round or time, or 0 if all frames are later."""
        n_frames_until_then = int(np.searchsorted(self.clock, clock, side="right"))
        return max(n_frames_until_then - 1, 0)

    def layout(self) -> NDArray[np.float64]:
        """Return coordinates `[n, 2]` for a drawing."""
        if len(self.places):
            return self.places.astype(float)
        return layout_of(self.log_error.shape[1], self.edges)

    def span(self) -> tuple[float, float] | None:
        """Return the lowest and the highest logarithm for a colour scale, or None if the nodes never differ.

        It leaves out Byzantine nodes, rounding errors, and the huge values of a run that diverges.
        """
        log_errors = np.delete(self.log_error, self.byzantine, axis=1).astype(float)  # `[frames, honest nodes]`
        largest = np.where(np.isfinite(log_errors), log_errors, -np.inf).max(axis=1, initial=-np.inf)
        # Nodes that start from one model only differ by the rounding errors of their mean.
        is_usable = largest > (LOG_ROUNDING_ERROR if self.metric == "consensus" else -np.inf)
        if not is_usable.any():
            return None
        first = is_usable.argmax()
        largest_at_start = largest[first]
        finite = log_errors[first:][np.isfinite(log_errors[first:])]
        lowest_without_outliers = float(np.quantile(finite, 0.005))
        max_decades_below_start = 24
        max_decades_above_start = 6
        low = max(lowest_without_outliers, largest_at_start - max_decades_below_start)
        high = min(finite.max(), largest_at_start + max_decades_above_start)
        return low, high


def read_frames(folder: Path) -> Frames | None:
    """Return the frames of a run, or None if it has none or their file is damaged."""
    try:
        with (folder / FRAMES).open("rb") as file, np.load(file, allow_pickle=False) as saved:
            return Frames(**{**saved, "metric": str(saved["metric"])})
    except OSError, ValueError, KeyError, TypeError, EOFError, zipfile.BadZipFile, zlib.error:
        return None


def layout_of(n: int, edges: NDArray[np.integer]) -> NDArray[np.float64]:
    """Return coordinates `[n, 2]` whose distances resemble those in the graph. They are the same in every call."""
    if n > MAX_OPTIMISED_NODES:
        return _projected_layout(_hops_to_pivots(n, edges))
    import networkx as nx

    graph = nx.empty_graph(n)
    graph.add_edges_from(edges.tolist())
    return np.array([*nx.kamada_kawai_layout(graph).values()])


def _hops_to_pivots(n: int, edges: NDArray[np.integer]) -> NDArray[np.float64]:
    """Return the number of hops `[n, pivots]` from each node to a few reference nodes, the pivots.

    The first pivot is node 0. Each further one is the node that is farthest from all earlier pivots.
    """
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import shortest_path

    adjacency = csr_array((np.ones(len(edges)), tuple(edges.T.astype(np.int32))), (n, n))
    distances = []
    pivot = 0
    for _ in range(N_PIVOTS):
        distances.append(shortest_path(adjacency, directed=False, unweighted=True, indices=pivot))
        to_nearest_pivot = np.min(distances, axis=0)  # `[n]`
        pivot = int(to_nearest_pivot.argmax())
    return np.array(distances).T


def _projected_layout(hops: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return coordinates `[n, 2]` from distances `[n, pivots]`, by pivot MDS (Brandes & Pich, 2006)."""
    # Nodes without a path to a pivot count as one hop beyond the largest distance.
    largest_distance = hops[np.isfinite(hops)].max()
    squares = np.minimum(hops, largest_distance + 1) ** 2
    # Centre the rows and the columns, and project the rows onto their first two principal axes.
    centred = squares - squares.mean(0) - squares.mean(1, keepdims=True) + squares.mean()
    _, _, principal_axes = np.linalg.svd(centred, full_matrices=False)
    return centred @ principal_axes[:2].T
