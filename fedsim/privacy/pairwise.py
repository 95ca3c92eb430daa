"""Noise that cancels along edges (`trust: pairwise`): its variances, and what a coalition of nodes sees of it.

The idea is that of DECOR (Allouah et al. 2024, arXiv 2405.01031). Let s be the deviation of a trusted server's noise,
for the largest clipping radius of all nodes. Node i has the weight w_i, and adds to its row

    (s / w_i) (sqrt(a_i) g_i + sqrt(b) sum over its edges e of +-g_e)

All g are independent standard normals, new in each release. The lower node of an edge adds g_e, and the higher one
subtracts it, so the weighted sum keeps only the variance `s^2 sum(a)`.

The adversary sees all noisy rows, from which all messages follow, and knows the noise of a coalition Q and of its
edges. Given the past, the other weighted rows are Gaussian with the covariance `s^2 (diag(a) + b L_Q)`, where L_Q is
the Laplacian of the graph without Q. A record moves only its own row i, by at most s / z after weighting. So its
squared mu is at most `(diag(a) + b L_Q)^-1[i, i] / z^2`. The variances keep that entry below 1, and a release then
costs as much as with a trusted server. This also covers the following cases:

- Unequal weights and records only enter s, and they are public.
- With sampled records, whitening leaves the usual sampled Gaussian, whose terms are at most as long.
- The secrets belong to all edges of the topology, whichever of them a round uses. A node also adds the noise of an edge
  to an absent neighbour. So changing graphs, channels and absences only hide rows, or process them further.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError

if TYPE_CHECKING:
    from fedsim.api.algorithm import Setting

DEFAULT_COLLUDING = 1
DEFAULT_EXCESS = 0.4
MAX_NODES = 1000
MAX_COALITIONS = 5000
MAX_WORK = 1e10  # multiplications for one value of b, of which the search tries about ten

Coalition = tuple[int, ...]


@dataclass(frozen=True, eq=False)
class Secrets:
    """The noise of a graph. Its variances are relative to that of a trusted server.

    Attributes:
        edges: node numbers `[m, 2]`, sorted within and between the rows. The row numbers name the random streams.
        colluding: the size of the coalitions from which the nodes are protected.
        own: the variance a of each node's own noise, `[n]`.
        edge: the variance b of each edge's noise.
    """

    edges: NDArray[np.int64]
    colluding: int
    own: NDArray[np.float64]
    edge: float

    def hash_of_edges(self) -> str:
        return hashlib.sha256(self.edges.astype("<i8").tobytes()).hexdigest()

    def variances(self) -> dict[str, list[float] | float]:
        """Return both variances as plain values, as the ledger stores them."""
        return {"own": self.own.tolist(), "edge": self.edge}

    def covariance(self, coalition: Coalition = ()) -> NDArray[np.float64]:
        """Return `diag(a) + b L_Q`, `[n, n]`. The members of the coalition Q have no edges in it."""
        first, second = self.edges[~np.isin(self.edges, coalition).any(axis=1)].T
        matrix = np.zeros((len(self.own), len(self.own)))
        matrix[first, second] = matrix[second, first] = -self.edge
        np.fill_diagonal(matrix, self.own - matrix.sum(axis=1))
        return matrix

    def exposures(self) -> Iterator[tuple[Coalition, NDArray[np.float64]]]:
        """Yield every coalition with the diagonal `[n]` of its inverse covariance, which is 0 for its members."""
        covariance = self.covariance()
        inverse = np.linalg.inv(covariance)
        for coalition in combinations(range(len(self.own)), self.colluding):
            members = list(coalition)
            # A Schur complement removes the members. Woodbury's identity then removes the variance of their edges.
            known = -covariance[members].sum(axis=0)
            known[members] = 0
            [neighbours] = known.nonzero()
            through_members = np.linalg.solve(inverse[np.ix_(members, members)], inverse[members])
            diagonal = inverse.diagonal() - (inverse[members] * through_members).sum(axis=0)
            rows = inverse[neighbours] - inverse[np.ix_(neighbours, members)] @ through_members
            core = np.diag(1 / known[neighbours]) - rows[:, neighbours]
            diagonal += (rows * np.linalg.solve(core, rows)).sum(axis=0)
            diagonal[members] = 0
            yield coalition, diagonal


def secrets_of(setting: Setting) -> Secrets:
    """Return the noise of a run with `trust: pairwise`.

    Raises:
        InputError: the coalitions are too many or too large for the graph.
    """
    privacy = setting.privacy
    assert privacy is not None
    edges = np.unique(np.sort(setting.edges, axis=1), axis=0).astype(np.int64)
    colluding = DEFAULT_COLLUDING if privacy.colluding is None else privacy.colluding
    return _calibrated(setting.n, edges.tobytes(), colluding, privacy.excess or DEFAULT_EXCESS)


@lru_cache(maxsize=16)
def _calibrated(n: int, bytes_of_edges: bytes, colluding: int, excess: float) -> Secrets:
    """Return variances with which every coalition learns at most as much as from a trusted server's release."""
    from scipy.optimize import brentq

    edges = np.frombuffer(bytes_of_edges, np.int64).reshape(-1, 2)
    _refuse_large_search(n, edges, colluding)
    # A node hides in the own noise of its connected part, whose variances must add up to more than 1.
    own = np.minimum(1.0, (1 + excess) / _smallest_parts(n, edges, colluding))
    needs_edges = own < 1
    if not needs_edges.any():
        raise InputError(
            f"privacy.colluding: with {colluding} of {n} nodes, every other node can be left with so few connected"
            " ones that it needs the full noise. Set trust: local, lower colluding or excess, or add edges"
        )

    @lru_cache
    def log_exposure(log_edge: float) -> float:
        exposures = Secrets(edges, colluding, own, math.exp(log_edge)).exposures()
        return math.log(max(diagonal[needs_edges].max() for _, diagonal in exposures))

    # The exposure falls with b, from 1 / a to less than 1.
    low = high = 0.0
    while log_exposure(low) < 0:
        high = low
        low -= 2
    while log_exposure(high) > 0:
        low = high
        high += 2
    root = math.exp(brentq(log_exposure, low, high, xtol=1e-7))  # pyright: ignore[reportArgumentType]
    # Rounding up to 20 bits, and one more unit, leaves a margin for the errors of the search and the linear algebra.
    fraction, exponent = math.frexp(root)
    return Secrets(edges, colluding, own, math.ldexp(math.ceil(fraction * 2**20) + 1, exponent - 20))


def _refuse_large_search(n: int, edges: NDArray[np.int64], colluding: int) -> None:
    """Raise InputError if the coalitions cannot be checked within about a minute."""
    if colluding >= n:
        raise InputError(f"privacy.colluding: got {colluding} for {n} nodes. Use a smaller number")
    if n > MAX_NODES:
        raise InputError(f"privacy.trust: pairwise supports {MAX_NODES:,} nodes, but got {n:,}. Set trust: local")
    n_coalitions = math.comb(n, colluding)
    degrees = np.bincount(edges.ravel(), minlength=n)
    most_neighbours = min(n, int(np.sort(degrees)[n - colluding :].sum()))
    mean_neighbours = min(n, colluding * degrees.mean())
    if n_coalitions > MAX_COALITIONS or n_coalitions * mean_neighbours * most_neighbours * n > MAX_WORK:
        raise InputError(
            f"privacy.colluding: got {colluding}, but checking all such groups among {n:,} nodes with"
            f" {len(edges):,} edges would take too long. Lower it, use a smaller graph, or set trust: local"
        )


def _smallest_parts(n: int, edges: NDArray[np.int64], colluding: int) -> NDArray[np.int64]:
    """Return the size of the smallest connected part in which a coalition of other nodes can leave each node, `[n]`."""
    from scipy.sparse import coo_array
    from scipy.sparse.csgraph import connected_components

    smallest = np.full(n, n)
    for coalition in combinations(range(n), colluding):
        is_member = np.zeros(n, bool)
        is_member[list(coalition)] = True
        first, second = edges[~(is_member[edges[:, 0]] | is_member[edges[:, 1]])].T
        _, parts = connected_components(coo_array((np.ones(len(first)), (first, second)), (n, n)), directed=False)
        smallest = np.minimum(smallest, np.where(is_member, n, np.bincount(parts)[parts]))
    return smallest
