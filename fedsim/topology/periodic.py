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
    """Return the factor per round by which p mixing matrices, used in turn, shrink the deviation from the mean.

    The factor is the p-th root of the spectral radius of their product, without the eigenvalue 1. `estimate` is a
    positive approximation from power iteration, which the Arnoldi method refines.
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
    # The Arnoldi method has not converged. Fast mixing can do with the estimate, but slow mixing needs another method.
    mixes_fast = estimate < SLOW_CONTRACTION
    if mixes_fast:
        return estimate
    return _contraction_by_factorisation(matrices, estimate)


def _contraction_by_factorisation(matrices: Sequence[Sparse], estimate: float) -> float:
    """Return the contraction per round from the product's eigenvalues near 1 and -1, at least `estimate`.

    This is for slow mixing, where the largest eigenvalues are too close for the plain Arnoldi method. Such graphs have
    small cuts, so a sparse factorisation is affordable.
    """
    period = len(matrices)
    product = reduce(lambda earlier, matrix: matrix @ earlier, matrices)
    eigenvalues = np.concatenate([_eigenvalues_near(product, shift) for shift in (SHIFT, -SHIFT)])
    if not len(eigenvalues):
        return estimate
    return max(estimate, float(np.abs(eigenvalues).max()) ** (1 / period))


def _eigenvalues_near(matrix: Sparse, shift: float) -> NDArray[np.complex128]:
    """Return some eigenvalues of a stochastic matrix that are nearest to `shift`, apart from the eigenvalue 1.

    Each eigenvalue e becomes `1 / (e - shift)` in the inverse of `matrix - shift I`, so the nearest become the largest.
    """
    n = matrix.shape[0]
    solver = linalg.splu((matrix - shift * eye_array(n)).tocsc())
    # Centring removes the constant vector, which has the eigenvalue 1.
    inverted = _largest_eigenvalues(lambda x: _centred(solver.solve(_centred(x))), n, N_NEAREST)
    return shift + 1 / inverted


def _largest_eigenvalues(apply: Callable[[Vector], Vector], n: int, count: int) -> NDArray[np.complex128]:
    """Return the `count` eigenvalues of largest magnitude of the linear map `apply`, on vectors of length n.

    Eigenvalues that do not converge to a relative error of 1e-8 are left out, so the result may be empty.
    """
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
