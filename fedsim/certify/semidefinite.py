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
        self._units: list[Array] = []

    def solve(self, blocks: list[Array]) -> Array | None:
        """Return `theta [k]` such that every `sum_k theta_k block_k` is positive definite, or None without success.

        Args:
            blocks: symmetric matrices `[k, m, m]` for each constraint. Numbers that must be positive have `[k, 1, 1]`.
        """
        blocks = [block for block in blocks if block.shape[1]]
        # A unit is a change of basis for one block. Those of the last success make a single attempt enough.
        units = self._units or [np.eye(block.shape[1]) for block in blocks]
        for _ in range(1 if self._units else TRIES):
            scaled = [unit @ block @ unit.T for unit, block in zip(units, blocks, strict=True)]
            coefficient_scales = np.max([np.abs(block).max(axis=(1, 2)) for block in scaled], axis=0)
            coefficient_scales[coefficient_scales == 0] = 1.0
            theta = _widest([block / coefficient_scales[:, None, None] for block in scaled]) / coefficient_scales
            spectra = [np.linalg.eigh(np.tensordot(theta, block, axes=1)) for block in scaled]
            largest = max(float(values[-1]) for values, _ in spectra)
            if not largest > 0:
                return None
            # Rescale each block so that this solution becomes the identity. The next attempt is better conditioned.
            rescaled = []
            for (values, axes), unit in zip(spectra, units, strict=True):
                floor = FLOOR * max(float(values[-1]), FLOOR * largest)
                rescaled.append((axes / np.sqrt(np.maximum(values, floor))).T @ unit)
            units = rescaled
            if min(float(values[0]) for values, _ in spectra) > MARGIN:
                self._units = units
                return theta
        return None


def _widest(blocks: list[Array]) -> Array:
    """Return the `theta` with the largest `t` such that every `sum_k theta_k block_k - t I` is positive semidefinite.

    The sum of all traces is at most 1.
    """
    import clarabel
    from scipy.sparse import csc_matrix

    library: Any = clarabel  # clarabel has no type annotations
    # The unknowns are theta and then t. Clarabel requires `right - constraints @ unknowns` to lie in the cones.
    matrix_rows = []
    cones = []
    scalar_rows = []
    for block in blocks:
        size = block.shape[1]
        if size == 1:
            scalar_rows.append(np.append(-block[:, 0, 0], 1.0))
            continue
        # Clarabel expects the scaled upper triangle, column by column.
        columns, rows = np.tril_indices(size)
        is_diagonal = columns == rows
        scale = np.where(is_diagonal, 1.0, np.sqrt(2.0))
        matrix_rows.append(np.column_stack([-(block[:, rows, columns] * scale).T, is_diagonal]))
        cones.append(library.PSDTriangleConeT(size))
    traces = np.sum([np.trace(block, axis1=1, axis2=2) for block in blocks], axis=0)
    constraints = np.vstack([*matrix_rows, *scalar_rows, np.append(traces, 0.0)])
    cones.append(library.NonnegativeConeT(len(scalar_rows) + 1))
    right = np.zeros(len(constraints))
    objective = np.zeros(constraints.shape[1])
    right[-1] = 1.0
    objective[-1] = -1.0
    settings = library.DefaultSettings()
    settings.verbose = False
    no_squares = csc_matrix((len(objective), len(objective)))
    solver = library.DefaultSolver(no_squares, objective, csc_matrix(constraints), right, cones, settings)
    theta_and_t = np.array(solver.solve().x)
    return theta_and_t[:-1]
