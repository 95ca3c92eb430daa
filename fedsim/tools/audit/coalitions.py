"""The attack on `trust: pairwise`: the nodes that some coalition sees best, and its best statistic for each."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from fedsim.privacy.pairwise import Coalition, Secrets

MOST_VICTIMS = 16  # Symmetric graphs have many equally exposed nodes, and each gives further trials in a run.


class Coalitions:
    """The worst pairs of a coalition and a victim.

    Its methods take the weighted `rows [n, coordinates]` of a release, by node number and in units of a trusted
    server's deviation, and the standard normals `of_edges [m, coordinates]`.
    They read only those normals that the coalition knows.

    Args:
        record_weights: the weight of a record of each node in the objective, `[n]`.

    Attributes:
        victims: their node numbers, in ascending order.
    """

    def __init__(self, secrets: Secrets, record_weights: NDArray[np.float64]) -> None:
        n = len(record_weights)
        worst = np.zeros(n)
        coalition_of: list[Coalition] = [()] * n
        for coalition, diagonal in secrets.exposures():
            for node in np.flatnonzero(diagonal > worst).tolist():
                worst[node] = diagonal[node]
                coalition_of[node] = coalition
        squared_mu = worst * record_weights**2
        self.victims = np.flatnonzero(squared_mu >= squared_mu.max() * (1 - 1e-7))[:MOST_VICTIMS]
        self.secrets = secrets
        self._attacks = []
        for victim in self.victims.tolist():
            # The likelihood ratio of a shift in one row is that row of the inverse covariance, times all rows.
            weights = np.linalg.solve(secrets.covariance(coalition_of[victim]), np.eye(n)[victim])
            self._attacks.append((coalition_of[victim], weights / math.sqrt(weights[victim])))
        first_coalition, _ = self._attacks[0]
        self._others = np.setdiff1d(np.arange(n), first_coalition)
        covariance = secrets.covariance(first_coalition)[np.ix_(self._others, self._others)]
        self._whitening = np.linalg.inv(np.linalg.cholesky(covariance))

    def evidence(
        self, rows: NDArray[np.float64], of_edges: NDArray[np.float64], owners: NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Return the best statistic for the canary in each of the first coordinates. Its noise has the variance 1."""
        evidence = np.empty(len(owners))
        for victim, (coalition, weights) in zip(self.victims, self._attacks, strict=True):
            own = np.flatnonzero(owners == victim)
            evidence[own] = weights @ self._without_known_noise(coalition, rows[:, own], of_edges[:, own])
        return evidence

    def whitened(self, rows: NDArray[np.float64], of_edges: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the noise that the first coalition does not know, as rows that should be independent normals."""
        coalition, _ = self._attacks[0]
        return self._whitening @ self._without_known_noise(coalition, rows, of_edges)[self._others]

    def _without_known_noise(
        self, coalition: Coalition, rows: NDArray[np.float64], of_edges: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        edges = self.secrets.edges
        is_known = np.isin(edges, coalition).any(axis=1)
        known = math.sqrt(self.secrets.edge) * of_edges[is_known]
        rest = rows.copy()
        np.subtract.at(rest, edges[is_known, 0], known)
        np.add.at(rest, edges[is_known, 1], known)
        return rest
