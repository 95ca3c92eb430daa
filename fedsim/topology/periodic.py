"""The rate at which a periodic sequence of large sparse mixing matrices averages, by the Arnoldi method."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import eye_array, linalg

from fedsim.topology.spectral import RESTARTS, Sparse, Vector

SLOW_CONTRACTION = 0.97  # Above this factor per round, 100 rounds of power iteration cannot estimate the gap.
SHIFT = 1 + 1e-8  # is just outside of the spectrum, so that the shifted matrices have an inverse
N_NEAREST = 4  # number of eigenvalues near a shift, since the nearest one need not have the largest magnitude


def refined_contraction(matrices: Sequence[Sparse], estimate: float) -> float:
    """Return the p-th root of the spectral radius of the product of p mixing matrices, without the eigenvalue 1.

    `estimate` is a positive result of power iteration. It is returned if no eigenvalue converges.
    """
    period = len(matrices)

    def mix_for_one_period(x: Vector) -> Vector:
        for matrix in matrices:
            # Dividing by the estimate prevents an underflow in long periods.
            x = _centred(matrix @ x) / estimate
        return x

    scaled_eigenvalues = _largest_eigenvalues(mix_for_one_period, n=matrices[0].shape[0], count=1)
    if len(scaled_eigenvalues):
        return estimate * float(np.abs(scaled_eigenvalues).max()) ** (1 / period)
    if estimate < SLOW_CONTRACTION:
        return estimate
    # The largest eigenvalues are too close. Such graphs have small cuts, so a sparse factorisation is affordable.
    product = reduce(lambda earlier, matrix: matrix @ earlier, matrices)
    eigenvalues = np.concatenate([_eigenvalues_near(product, shift) for shift in (SHIFT, -SHIFT)])
    if not len(eigenvalues):
        return estimate
    return max(estimate, float(np.abs(eigenvalues).max()) ** (1 / period))


def _eigenvalues_near(matrix: Sparse, shift: float) -> NDArray[np.complex128]:
    """Return some eigenvalues of a stochastic matrix that are nearest to `shift`, without that of the mean."""
    n = matrix.shape[0]
    solver = linalg.splu((matrix - shift * eye_array(n)).tocsc())
    inverted = _largest_eigenvalues(lambda x: _centred(solver.solve(_centred(x))), n, N_NEAREST)
    return shift + 1 / inverted


def _largest_eigenvalues(apply: Callable[[Vector], Vector], n: int, count: int) -> NDArray[np.complex128]:
    """Return those of an operator's `count` eigenvalues of largest magnitude that converge (relative error 1e-8)."""
    # This alias only serves to exempt the calls from type checks.
    solvers: Any = linalg
    operator = solvers.LinearOperator((n, n), matvec=apply, dtype=float)
    # A fixed start vector makes the result reproducible.
    start = _centred(np.random.default_rng(0).standard_normal(n))
    try:
        return solvers.eigs(operator, count, v0=start, return_eigenvectors=False, tol=1e-8, maxiter=RESTARTS)
    except solvers.ArpackNoConvergence as error:
        return error.eigenvalues


def _centred(x: Vector) -> Vector:
    return x - x.mean()
