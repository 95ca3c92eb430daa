"""Quadratic inequalities for gradients, mixing and compression, and the bases of their multipliers.

A proof needs positive definite matrices. The known properties of gradients, mixing matrices and compressors are
quadratic forms that are never negative. The proof adds them to its matrices, with multipliers. All functions accept
floats, for the solver, and fractions, for the proof.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.recursion import Operator

Array = NDArray[Any]  # of floats or of fractions
Form = Callable[[Array], Array]  # maps a multiplier `[..., r, c]` to a quadratic form `[..., v, v]`


class Multiplier(NamedTuple):
    """An unknown matrix `sum_k theta_k basis_k`, and its terms in the inequalities.

    Attributes:
        basis: the matrices `[k, r, c]`.
        cone: constraint on the unknown matrix. "definite": it is positive definite. "positive": all entries that occur
            in its basis are positive. "free": no constraint.
        forms: the quadratic form that the matrix adds to an inequality, by the number of the inequality.
    """

    basis: Array  # [k, r, c]
    cone: Literal["definite", "positive", "free"]
    forms: Mapping[int, Form]


def smooth(L: Any, mu: Any) -> tuple[Any, ...]:
    """Return the constants of `convexity_form` for L-smooth, mu-strongly convex functions.

    With `m = mu/L`, and the differences y of two points and u of their gradients, they come from the inequality `2
    (1-m)/L (f_a - f_b - <u_b, y>) >= |u|^2 / L^2 + m |y|^2 - 2 (m/L) <u, y>`.
    """
    return 2 * (1 - mu / L) / L, 1 / L**2, mu / L, mu / L**2


CONVEX = (1, 0, 0, 0)  # the constants of `convexity_form` for convex functions
SCALAR_BASIS = np.ones((1, 1, 1), object)  # the basis of a number


def convexity_form(points: Array, gradients: Array, constants: tuple[Any, ...]) -> Form:
    """Return a function that adds up the convexity inequalities between pairs of points, with given weights.

    For points a and b, let dy and du be the differences of the points and of their gradients. `constants` has the four
    factors of this inequality, as `smooth` returns them. The sum only contains its right side:

        linear_factor (f_a - f_b) >= linear_factor <gradient_b, dy> + gradient_factor |du|^2
                                     + point_factor |dy|^2 - 2 cross_factor <du, dy>
    """
    linear_factor, gradient_factor, point_factor, cross_factor = constants

    def form(weights: Array) -> Array:
        """Return the sum of `weights[a, b]` times the scaled lower bound on `f_a - f_b`, as a symmetric matrix.

        dy and du are the differences of the points a and b, and of their gradients.
        """
        differences, linear_terms = _sums_over_pairs(weights)
        gradient_squares = gradients.T @ differences @ gradients  # the sum of |du|^2
        point_squares = points.T @ differences @ points  # the sum of |dy|^2
        # The sum of `linear_factor <gradient_b, dy> - 2 cross_factor <du, dy>`.
        cross_terms = gradients.T @ (linear_factor * linear_terms - 2 * cross_factor * differences) @ points
        return gradient_factor * gradient_squares + point_factor * point_squares + symmetrised(cross_terms)

    return form


def _sums_over_pairs(weights: Array) -> tuple[Array, Array]:
    """Return the matrices D and S that turn weighted sums over pairs of points (a, b) into products of vectors.

    `u' D y` is the weighted sum of `(u_a - u_b) (y_a - y_b)`, and `u' S y` is that of `u_b (y_a - y_b)`.
    The last row and column of the weights belong to the optimum, where u and y are 0. D and S leave them out.
    """
    between_points = weights[..., :-1, :-1]
    row_sums = _diagonal(weights.sum(axis=-1)[..., :-1])
    column_sums = _diagonal(weights.sum(axis=-2)[..., :-1])
    differences = row_sums + column_sums - between_points - _transposed(between_points)
    slopes = _transposed(between_points) - column_sums
    return differences, slopes


def error_bound_form(o: Operator) -> Form:
    """Return `|e|^2 - (1 - delta) |v|^2` for the error e of a compressor with the input v."""
    return lambda weight: weight * (np.outer(o.value, o.value) - (1 - o.delta) * np.outer(o.argument, o.argument))


def eigenvalue_form(argument: Array, value: Array, low: Any, high: Any) -> Form:
    """Return `-(w - low z)' R (high z - w)` with w = W z, for eigenvalues of W between low and high."""
    return lambda R: symmetrised((value - low * argument).T @ R @ (value - high * argument))


def symmetry(argument: Array, value: Array) -> Form:
    """Return `z' K w` for a skew-symmetric K. It is 0, because W is symmetric."""
    return lambda K: symmetrised(argument.T @ K @ value)


def symmetrised(form: Array) -> Array:
    """Return the symmetric matrix of a quadratic form."""
    return (form + _transposed(form)) * (Fraction(1, 2) if form.dtype == object else 0.5)


def _transposed(matrix: Array) -> Array:
    return np.swapaxes(matrix, -1, -2)


def _diagonal(values: Array) -> Array:
    """Return vectors `[..., size]` as diagonal matrices."""
    out = np.zeros((*values.shape, values.shape[-1]), values.dtype)
    every = np.arange(values.shape[-1])
    out[..., every, every] = values
    return out


def symmetric(size: int) -> Array:
    """Return a basis `[size (size + 1) / 2, size, size]` of the symmetric matrices."""
    return _entries(*np.triu_indices(size), size, 1)


def skew(size: int) -> Array:
    """Return a basis `[size (size - 1) / 2, size, size]` of the skew-symmetric matrices."""
    return _entries(*np.triu_indices(size, 1), size, -1)


def _entries(rows: NDArray[np.int64], columns: NDArray[np.int64], size: int, sign: int) -> Array:
    """Return one matrix for each pair (row, column), with 1 at this entry and `sign` at the mirrored one."""
    basis = np.zeros((len(rows), size, size), object)
    numbers = np.arange(len(rows))
    basis[numbers, columns, rows] = sign
    basis[numbers, rows, columns] = 1
    return basis
