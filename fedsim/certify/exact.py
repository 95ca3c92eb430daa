"""Exact linear algebra. Matrices are object arrays of `fractions.Fraction`, with int for whole numbers (faster)."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
from numpy.typing import NDArray

Exact = NDArray[Any]  # of Fraction and int
MAX_DENOMINATOR = 10**6  # largest denominator of the fraction that replaces a float, such as 1/10 for 0.1
DIGITS = 12  # significant digits of a short decimal, and decimal places to which other floats are rounded
ROUNDING_TOLERANCE = Fraction(1, 10**9)
_FLOAT_ACCURACY = 1e-15  # relative rounding error up to which a float represents a fraction
N_ATTEMPTS = 4  # attempts to prove definiteness
EIGENVALUE_ACCURACY = 1e-14  # relative accuracy of eigenvalues


def as_simple_fraction(value: float) -> Fraction | None:
    """Return the simple fraction or short decimal that a float represents, or None if there is none.

    A simple fraction, such as 1/3, has a denominator of at most `MAX_DENOMINATOR`. A short decimal has `DIGITS` digits.
    """
    if value == round(value):
        return Fraction(value)

    # A small value may come from a difference such as 1 - 0.999, so allow at least the rounding error of 1.
    fraction = Fraction(value).limit_denominator(MAX_DENOMINATOR)
    if abs(float(fraction) - value) <= _FLOAT_ACCURACY * max(1.0, abs(value)):
        return fraction

    # Here, the allowed error shrinks with the value. Otherwise, nearly every small float would pass as a short decimal.
    decimal = Fraction(f"{value:.{DIGITS}g}")
    if abs(float(decimal) - value) <= _FLOAT_ACCURACY * abs(value):
        return decimal
    return None


def intended_fraction(value: float) -> Fraction:
    """Return the simple fraction that a float represents, or else its exact binary value."""
    simple = as_simple_fraction(value)
    return Fraction(value) if simple is None else simple


def fractions(values: Any) -> tuple[Exact, Fraction]:
    """Convert an array of floats to fractions. Also return the tolerance for later comparisons with 0.

    A float that stands for a fraction such as 1/3 becomes that fraction. If all floats do, the tolerance is 0. Other
    floats are rounded to 12 decimal places. That keeps sums such as `c + (1 - c) = 1` exact, but not products, so the
    tolerance is then `ROUNDING_TOLERANCE`.
    """
    entries = []
    tolerance = Fraction(0)
    for value in np.ravel(values).tolist():
        fraction = as_simple_fraction(value)
        if fraction is None:
            fraction = Fraction(round(value * 10**DIGITS), 10**DIGITS)
            tolerance = ROUNDING_TOLERANCE
        entries.append(fraction)
    return _object_array(entries, np.shape(values)), tolerance


def exactly(values: Any) -> Exact:
    """Return an array of floats as fractions with exactly the same values."""
    return _object_array([Fraction(value) for value in np.ravel(values).tolist()], np.shape(values))


def _object_array(values: list[Fraction], shape: tuple[int, ...]) -> Exact:
    """Return fractions as an array of this shape. Whole numbers become int, which is faster."""
    out = np.empty(len(values), dtype=object)
    out[:] = [int(value) if value.denominator == 1 else value for value in values]
    return out.reshape(shape)


def zeros(*shape: int) -> Exact:
    """Return an array of zeros."""
    return np.zeros(shape, dtype=object)


def identity(size: int) -> Exact:
    """Return the identity `[size, size]`."""
    return exactly(np.eye(size))


def solve(matrix: Exact, right: Exact, tolerance: Fraction) -> Exact | None:
    """Return a solution `x` of `matrix x = right`, with free unknowns set to 0, or None if there is no solution.

    The entries may come from rounded floats, so numbers below `tolerance` count as 0.
    """
    n_unknowns = matrix.shape[1]
    reduced, pivots = _reduced_echelon_form(np.hstack([matrix, right]), n_unknowns, tolerance)
    rank = len(pivots)
    # The rows without a pivot are the equations `0 = residual`.
    residuals = reduced[rank:, n_unknowns:]
    if any(abs(residual) > tolerance for residual in residuals.ravel()):
        return None
    solution = zeros(n_unknowns, right.shape[1])
    solution[pivots] = reduced[:rank, n_unknowns:]
    return solution


def invariant_space(matrix: Exact, columns: Exact, tolerance: Fraction) -> Exact:
    """Return a basis `[size, k]` of the smallest invariant subspace of a matrix that contains the given columns.

    The entries may come from rounded floats. So the test for independent vectors counts numbers below `tolerance` as 0.
    """
    basis = _column_basis(columns, tolerance)
    while True:
        larger = _column_basis(np.hstack([basis, matrix @ basis]), tolerance)
        if larger.shape[1] == basis.shape[1]:
            return basis
        basis = larger


def null_space(matrix: Exact, tolerance: Fraction) -> Exact:
    """Return a basis `[columns, k]` of the null space of a matrix."""
    width = matrix.shape[1]
    reduced, pivots = _reduced_echelon_form(matrix, width, tolerance)
    free = [column for column in range(width) if column not in pivots]
    basis = zeros(width, len(free))
    # Each basis vector sets one free unknown to 1 and the other free ones to 0. The equations determine the rest.
    basis[free] = identity(len(free))
    basis[pivots] = -reduced[: len(pivots), free]
    return basis


def positive_definite(matrix: Exact) -> bool:
    """Return whether a symmetric matrix M is proved to be positive definite, in exact arithmetic.

    The proof is diagonal dominance. If M lacks it, the test is repeated for `U M U'`, with a U that brings it close to
    the identity. U may be inaccurate: for any square U, `U M U'` is positive definite only if M is.
    """
    assert all(isinstance(entry, int | Fraction) for entry in matrix.ravel()), "a float would prove nothing"
    for _attempt in range(N_ATTEMPTS):
        # Each diagonal entry must exceed the rest of its row. The sum includes that entry, hence the factor 2.
        is_dominant = all(2 * row[i] > sum(abs(row)) for i, row in enumerate(matrix))
        if is_dominant:
            return True
        eigenvalues, eigenvectors = np.linalg.eigh(matrix.astype(float))
        largest = eigenvalues[-1]
        if not largest > 0:
            return False
        smallest_reliable = EIGENVALUE_ACCURACY * largest  # Smaller eigenvalues are lost in rounding errors.
        scaled_eigenvectors = eigenvectors / np.sqrt(np.maximum(eigenvalues, smallest_reliable))
        U = exactly(scaled_eigenvectors.T)
        matrix = U @ matrix @ U.T
    return False


def _column_basis(columns: Exact, tolerance: Fraction) -> Exact:
    """Return independent columns with the same span as `columns`. For example, (2, 4) and (3, 6) give only (1, 2)."""
    # Gaussian elimination works on rows. It leaves one nonzero row for each pivot, and these rows come first.
    rows = columns.T
    reduced_rows, pivots = _reduced_echelon_form(rows, width=rows.shape[1], tolerance=tolerance)
    independent_rows = reduced_rows[: len(pivots)]
    return independent_rows.T


def _reduced_echelon_form(matrix: Exact, width: int, tolerance: Fraction) -> tuple[Exact, list[int]]:
    """Return the reduced row echelon form over the first `width` columns, and the columns of the pivots."""
    reduced = matrix.copy()
    pivot_columns = []
    for column in range(width):
        row = len(pivot_columns)  # the first row without a pivot
        if row == len(reduced):
            break
        row_of_largest = row + int(np.argmax(abs(reduced[row:, column])))
        if abs(reduced[row_of_largest, column]) <= tolerance:  # The rest of the column counts as 0, and has no pivot.
            reduced[row:, column] = 0
            continue
        reduced[[row, row_of_largest]] = reduced[[row_of_largest, row]]
        _eliminate_column(reduced, row, column)
        pivot_columns.append(column)
    return reduced, pivot_columns


def _eliminate_column(matrix: Exact, pivot_row: int, column: int) -> None:
    """Turn a column into 1 in the pivot row and 0 in all other rows, by row operations in place."""
    matrix[pivot_row] = matrix[pivot_row] * (1 / Fraction(matrix[pivot_row, column]))
    for row in range(len(matrix)):
        if row != pivot_row and matrix[row, column]:
            matrix[row] = matrix[row] - matrix[row, column] * matrix[pivot_row]
