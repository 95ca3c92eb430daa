"""Solver for small linear matrix inequalities with strict feasibility, based on Clarabel."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
MARGIN = 1e-8  # smallest eigenvalue of matrices that count as positive definite, after scaling them to about 1
FLOOR = 1e-7  # smallest scaling factor, relative to the largest eigenvalue
TRIES = 4  # number of attempts to find a suitable scaling


class Solver:
    """Search for multipliers that make matrices positive definite.

    The eigenvalues can differ by many orders of magnitude, and then a solver cannot determine the sign of the smallest
    ones. Therefore, each matrix is scaled such that the previous solution becomes the identity. The scaling is also the
    start of the next call, whose problem should be similar.
    """

    def __init__(self) -> None:
        self._scalings: list[Array] = []

    def solve(self, blocks: list[Array]) -> Array | None:
        """Return `theta [k]` such that every `sum_k theta_k block_k` is positive definite, or None without success.

        Args:
            blocks: symmetric matrices `[k, m, m]` for each constraint. Numbers that must be positive have `[k, 1, 1]`.
        """
        blocks = [block for block in blocks if block.shape[1]]
        # Each block is rescaled by a change of basis. If an earlier call succeeded, reuse its scalings and try once.
        has_succeeded = bool(self._scalings)
        scalings = self._scalings if has_succeeded else [np.eye(block.shape[1]) for block in blocks]
        for _ in range(1 if has_succeeded else TRIES):
            scaled = [scaling @ block @ scaling.T for scaling, block in zip(scalings, blocks, strict=True)]
            theta = _widest_with_balanced_coefficients(scaled)  # maximises the smallest eigenvalue of all blocks
            spectra = [np.linalg.eigh(np.tensordot(theta, block, axes=1)) for block in scaled]
            largest = max(float(values[-1]) for values, _ in spectra)
            if not largest > 0:
                return None
            # Rescale each block so that this solution becomes the identity. The next attempt is better conditioned.
            scalings = [
                _whitening(values, axes, largest) @ scaling
                for (values, axes), scaling in zip(spectra, scalings, strict=True)
            ]
            smallest = min(float(values[0]) for values, _ in spectra)
            if smallest > MARGIN:
                self._scalings = scalings
                return theta
        return None


def _whitening(values: Array, axes: Array, largest: float) -> Array:
    """Return U such that `U M U'` is about the identity, for the M with these ascending eigenvalues and eigenvectors.

    Eigenvalues are raised to a floor if they are tiny compared with M's largest one, or with the `largest` of all.
    """
    floor = FLOOR * max(float(values[-1]), FLOOR * largest)
    return (axes / np.sqrt(np.maximum(values, floor))).T


def _widest_with_balanced_coefficients(blocks: list[Array]) -> Array:
    """Return the `theta` of `_widest`. The solver gets each coefficient's matrices scaled to a largest entry of 1."""
    scales = np.max([np.abs(block).max(axis=(1, 2)) for block in blocks], axis=0)
    scales[scales == 0] = 1.0
    return _widest([block / scales[:, None, None] for block in blocks]) / scales


def _widest(blocks: list[Array]) -> Array:
    """Return the `theta` with the largest `t` such that every `sum_k theta_k block_k - t I` is positive semidefinite.

    The sum of all traces is at most 1.
    """
    import clarabel
    from scipy.sparse import csc_matrix

    library: Any = clarabel  # clarabel has no type annotations
    # The unknowns are theta and then t. Clarabel requires `right - constraints @ unknowns` to lie in the cones.
    matrices = [block for block in blocks if block.shape[1] != 1]
    scalar_rows = [np.append(-block[:, 0, 0], 1.0) for block in blocks if block.shape[1] == 1]
    traces = np.sum([np.trace(block, axis1=1, axis2=2) for block in blocks], axis=0)
    constraints = np.vstack([*map(_triangle_rows, matrices), *scalar_rows, np.append(traces, 0.0)])
    cones = [library.PSDTriangleConeT(block.shape[1]) for block in matrices]
    cones.append(library.NonnegativeConeT(len(scalar_rows) + 1))
    right = np.zeros(len(constraints))
    right[-1] = 1.0  # bounds the sum of the traces
    objective = np.zeros(constraints.shape[1])
    objective[-1] = -1.0  # maximises t

    settings = library.DefaultSettings()
    settings.verbose = False
    no_squares = csc_matrix((len(objective), len(objective)))
    solver = library.DefaultSolver(no_squares, objective, csc_matrix(constraints), right, cones, settings)
    theta_and_t = np.array(solver.solve().x)
    return theta_and_t[:-1]


def _triangle_rows(block: Array) -> Array:
    """Return the entries of `t I - sum_k theta_k block_k` as rows over the unknowns (theta, t).

    Clarabel expects the upper triangle column by column, with the entries outside the diagonal times sqrt(2).
    """
    columns, rows = np.tril_indices(block.shape[1])
    is_diagonal = columns == rows
    scale = np.where(is_diagonal, 1.0, np.sqrt(2.0))
    return np.column_stack([-(block[:, rows, columns] * scale).T, is_diagonal])
