"""Solver for small linear matrix inequalities with strict feasibility, based on Clarabel."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
MARGIN = 1e-8  # smallest eigenvalue of matrices that count as positive definite, after scaling them to about 1
MIN_RELATIVE_EIGENVALUE = 1e-7  # smallest scaling factor, relative to the largest eigenvalue
N_SCALING_ATTEMPTS = 4  # number of attempts to find a suitable scaling


class Solver:
    """Search for multipliers that make matrices positive definite.

    The eigenvalues can differ by many orders of magnitude, and then a solver cannot determine the sign of the smallest
    ones. Therefore, each matrix is scaled such that the previous solution becomes the identity. The scaling is also the
    start of the next call, whose problem should be similar.
    """

    def __init__(self) -> None:
        self._scalings: list[Array] = []

    def solve(self, blocks: list[Array]) -> Array | None:
        """Return weights `theta` that make each constraint's `sum_i theta_i block[i]` positive definite, or None.

        Args:
            blocks: for each constraint, a stack `[unknowns, m, m]` of symmetric matrices. A number that must be
                positive has m = 1.
        """
        blocks = [block for block in blocks if block.shape[1]]  # An empty matrix constrains nothing.
        # A scaling is a change of basis that makes a block better conditioned. Each attempt improves the scalings.
        if self._scalings:  # An earlier call has succeeded with these.
            scalings = self._scalings
            n_attempts = 1
        else:
            scalings = [np.eye(block.shape[1]) for block in blocks]
            n_attempts = N_SCALING_ATTEMPTS

        for _ in range(n_attempts):
            scaled = [scaling @ block @ scaling.T for scaling, block in zip(scalings, blocks, strict=True)]
            theta = _maximise_margin(scaled)

            spectra = [np.linalg.eigh(np.tensordot(theta, block, axes=1)) for block in scaled]
            smallest = min(float(eigenvalues[0]) for eigenvalues, _ in spectra)
            largest = max(float(eigenvalues[-1]) for eigenvalues, _ in spectra)
            if not largest > 0:  # This includes NaN.
                return None

            # The new scalings turn the matrices of this solution into identities.
            whitenings = [_whitening(eigenvalues, eigenvectors, largest) for eigenvalues, eigenvectors in spectra]
            scalings = [whitening @ scaling for whitening, scaling in zip(whitenings, scalings, strict=True)]
            if smallest > MARGIN:
                self._scalings = scalings
                return theta
        return None


def _whitening(eigenvalues: Array, eigenvectors: Array, largest_of_all: float) -> Array:
    """Return U such that `U M U'` is about the identity, for the M with these ascending eigenvalues and eigenvectors.

    Tiny and negative eigenvalues are raised to a positive floor, so that U is finite. `largest_of_all` is the largest
    eigenvalue in the whole problem, of which M is one matrix.
    """
    usual_floor = MIN_RELATIVE_EIGENVALUE * float(eigenvalues[-1])
    # That floor fails if even the largest eigenvalue of M is tiny or negative. The fallback is far lower than a usual
    # floor, because it applies the small factor twice.
    fallback_floor = MIN_RELATIVE_EIGENVALUE * (MIN_RELATIVE_EIGENVALUE * largest_of_all)
    floor = max(usual_floor, fallback_floor)
    return (eigenvectors / np.sqrt(np.maximum(eigenvalues, floor))).T


def _maximise_margin(blocks: list[Array]) -> Array:
    """Return the vector theta that maximises t, the smallest eigenvalue of several matrices.

    Each block is a stack `[len(theta), m, m]`, and defines one of these matrices: `sum_k theta[k] * block[k]`. To keep
    theta bounded, the traces of all these matrices may add up to at most 1.
    """
    import clarabel
    from scipy.sparse import csc_matrix

    library: Any = clarabel  # clarabel has no type annotations

    # The solver needs unknowns of similar magnitude, so each one's matrices are divided by their largest entry.
    scales = np.max([np.abs(block).max(axis=(1, 2)) for block in blocks], axis=0)
    scales[scales == 0] = 1.0
    balanced_blocks = [block / scales[:, None, None] for block in blocks]

    constraints, right_hand_side, cones = _conic_constraints(balanced_blocks, library)
    objective = np.zeros(constraints.shape[1])  # The unknowns are `[theta, t]`.
    objective[-1] = -1.0  # Clarabel minimises, so this maximises t.

    settings = library.DefaultSettings()
    settings.verbose = False
    no_quadratic_term = csc_matrix((len(objective), len(objective)))
    solver = library.DefaultSolver(
        no_quadratic_term, objective, csc_matrix(constraints), right_hand_side, cones, settings
    )
    theta_and_t = np.array(solver.solve().x)
    return theta_and_t[:-1] / scales


def _conic_constraints(blocks: list[Array], clarabel: Any) -> tuple[Array, Array, list[Any]]:
    """Return the constraints of `_maximise_margin` as `(A, b, cones)`: `b - A @ [theta, t]` must lie in the cones.

    Each block is a stack `[len(theta), m, m]`, and defines the matrix `M = sum_k theta[k] * block[k]`.
    """
    matrix_blocks = [block for block in blocks if block.shape[1] != 1]
    scalar_blocks = [block for block in blocks if block.shape[1] == 1]
    # `M - t I` must be semidefinite. Clarabel subtracts A, so these rows of A hold `t I - M`, and b is 0 there.
    matrix_rows = [_triangle_rows(block) for block in matrix_blocks]
    scalar_rows = [np.append(-block[:, 0, 0], 1.0) for block in scalar_blocks]
    # The last row demands `1 - (traces @ theta + 0 t) >= 0`.
    traces = np.sum([np.trace(block, axis1=1, axis2=2) for block in blocks], axis=0)
    trace_row = np.append(traces, 0.0)
    A = np.vstack([*matrix_rows, *scalar_rows, trace_row])
    b = np.zeros(len(A))
    b[-1] = 1.0

    cones = [clarabel.PSDTriangleConeT(block.shape[1]) for block in matrix_blocks]
    cones.append(clarabel.NonnegativeConeT(len(scalar_rows) + 1))  # for the scalar rows and the trace row
    return A, b, cones


def _triangle_rows(block: Array) -> Array:
    """Return the coefficients of (theta, t) in each entry of `t I - sum_k theta_k block_k`, `[entries, k + 1]`.

    `block` is `[k, m, m]`. Clarabel expects the upper triangle column by column, with the entries outside the diagonal
    times sqrt(2).
    """
    # The lower triangle row by row, with its indices swapped, is the upper triangle column by column.
    j, i = np.tril_indices(block.shape[1])
    is_diagonal = i == j
    scale = np.where(is_diagonal, 1.0, np.sqrt(2.0))
    theta_coefficients = -(block[:, i, j] * scale).T
    t_coefficients = is_diagonal
    return np.column_stack([theta_coefficients, t_coefficients])
