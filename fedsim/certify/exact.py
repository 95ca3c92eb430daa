"""Exact linear algebra. Matrices are object arrays of `fractions.Fraction`, with int for whole numbers (faster)."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
from numpy.typing import NDArray

Exact = NDArray[Any]  # of Fraction and int
SIMPLE = 10**6  # largest denominator of the fraction that replaces a float, such as 1/10 for 0.1
DIGITS = 12
NOISE = Fraction(1, 10**9)
TURNS = 4  # attempts to prove definiteness
ROUNDED = 1e-14  # relative accuracy of eigenvalues


def simple(value: float) -> Fraction | None:
    """Return the simple fraction or short decimal that a float represents, or None if there is none."""
    if value == round(value):
        return Fraction(value)
    short_fraction = Fraction(value).limit_denominator(SIMPLE)
    short_decimal = Fraction(f"{value:.{DIGITS}g}")
    for candidate in (short_fraction, short_decimal):
        # The tolerance is relative, except for small values near a simple fraction, such as the remainder of 1 - c.
        scale = max(1.0, abs(value)) if candidate.denominator <= SIMPLE else abs(value)
        if abs(float(candidate) - value) <= 1e-15 * scale:
            return candidate
    return None


def meant(value: float) -> Fraction:
    """Return the simple fraction that a float represents, or else its exact binary value."""
    found = simple(value)
    return Fraction(value) if found is None else found


def fractions(values: Any) -> tuple[Exact, Fraction]:
    """Return an array of floats as fractions, and the magnitude below which their sums count as 0.

    If all floats represent simple fractions, this magnitude is 0. Other floats are rounded to 12 decimal places. Then
    the sum of c and 1 - c is still exactly 1, but products are inexact.
    """
    entries = []
    noise = Fraction(0)
    for value in np.ravel(values).tolist():
        fraction = simple(value)
        if fraction is None:
            fraction = Fraction(round(value * 10**DIGITS), 10**DIGITS)
            noise = NOISE
        entries.append(fraction)
    return _array(entries, np.shape(values)), noise


def exactly(values: Any) -> Exact:
    """Return an array of floats as fractions with exactly the same values."""
    return _array([Fraction(value) for value in np.ravel(values).tolist()], np.shape(values))


def _array(values: list[Fraction], shape: tuple[int, ...]) -> Exact:
    out = np.empty(len(values), dtype=object)
    out[:] = [int(value) if value.denominator == 1 else value for value in values]
    return out.reshape(shape)


def zeros(*shape: int) -> Exact:
    """Return an array of zeros."""
    return np.zeros(shape, dtype=object)


def identity(size: int) -> Exact:
    """Return the identity `[size, size]`."""
    return exactly(np.eye(size))


def solve(matrix: Exact, right: Exact, noise: Fraction) -> Exact | None:
    """Return a solution `x` of `matrix x = right`, with free unknowns set to 0, or None if there is no solution."""
    unknowns = matrix.shape[1]
    reduced, pivots = _eliminate(np.hstack([matrix, right]), unknowns, noise)
    residuals = reduced[len(pivots) :, unknowns:]
    if any(abs(residual) > noise for residual in residuals.ravel()):
        return None
    solution = zeros(unknowns, right.shape[1])
    solution[pivots] = reduced[: len(pivots), unknowns:]
    return solution


def invariant_space(matrix: Exact, columns: Exact, noise: Fraction) -> Exact:
    """Return a basis `[size, k]` of the smallest invariant subspace of a matrix that contains the given columns."""
    basis = _independent(columns, noise)
    while True:
        larger = _independent(np.hstack([basis, matrix @ basis]), noise)
        if larger.shape[1] == basis.shape[1]:
            return basis
        basis = larger


def null_space(matrix: Exact, noise: Fraction) -> Exact:
    """Return a basis `[columns, k]` of the null space of a matrix."""
    width = matrix.shape[1]
    reduced, pivots = _eliminate(matrix, width, noise)
    free = [column for column in range(width) if column not in pivots]
    basis = zeros(width, len(free))
    basis[free] = identity(len(free))
    basis[pivots] = -reduced[: len(pivots), free]
    return basis


def positive_definite(matrix: Exact) -> bool:
    """Return whether a symmetric matrix is proved to be positive definite, in exact arithmetic.

    The proof is diagonal dominance, if necessary after a transformation to approximate eigenvectors, scaled by their
    eigenvalues. The eigenvectors are floats and can be inaccurate: for any square U, `U M U'` is positive definite only
    if M is.
    """
    assert all(isinstance(entry, int | Fraction) for entry in matrix.ravel()), "a float would prove nothing"
    for _ in range(TURNS):
        is_dominant = all(2 * row[i] > sum(abs(row)) for i, row in enumerate(matrix))
        if is_dominant:
            return True
        values, axes = np.linalg.eigh(matrix.astype(float))
        if not values[-1] > 0:
            return False
        turn = exactly((axes / np.sqrt(np.maximum(values, ROUNDED * values[-1]))).T)
        matrix = turn @ matrix @ turn.T
    return False


def _independent(columns: Exact, noise: Fraction) -> Exact:
    """Return a basis of the column space. Each basis vector has an entry 1 where all others have 0."""
    reduced, pivots = _eliminate(columns.T, columns.shape[0], noise)
    return reduced[: len(pivots)].T


def _eliminate(matrix: Exact, width: int, noise: Fraction) -> tuple[Exact, list[int]]:
    """Return the reduced row echelon form over the first `width` columns, and the columns of the pivots."""
    reduced = matrix.copy()
    pivots = []
    for column in range(width):
        row = len(pivots)
        if row == len(reduced):
            break
        pivot_row = row + int(np.argmax(abs(reduced[row:, column])))
        if abs(reduced[pivot_row, column]) <= noise:
            reduced[row:, column] = 0
            continue
        reduced[[row, pivot_row]] = reduced[[pivot_row, row]]
        reduced[row] = reduced[row] * (1 / Fraction(reduced[row, column]))
        for other in range(len(reduced)):
            if other != row and reduced[other, column]:
                reduced[other] = reduced[other] - reduced[other, column] * reduced[row]
        pivots.append(column)
    return reduced, pivots
