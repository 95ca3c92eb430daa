"""Quadratic inequalities for gradients, mixing and compression, and the bases of their multipliers.

A proof needs positive definite matrices. The known properties of gradients, mixing matrices and compressors are
quadratic forms that are at most 0. The proof adds them to its matrices, with unknown weights (multipliers). If a sum is
positive definite, the original form is positive too.

A vector, such as a gradient, is given as its row of coefficients over the proof's variables. So `np.outer(v, v)` is the
matrix of the form `|v|^2`. All functions accept floats, for the solver, and fractions, for the proof.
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


class ConvexityFactors(NamedTuple):
    """The factors of the inequality that a class of convex functions satisfies between any two points a and b.

    With the differences dy of the points and du of their gradients, it is:

        linear (f_a - f_b) >= linear <gradient_b, dy> + gradient |du|^2 + point |dy|^2 - 2 cross <du, dy>
    """

    linear: Any
    gradient: Any
    point: Any
    cross: Any


def smooth_convexity(L: Any, mu: Any) -> ConvexityFactors:
    """Return the factors of the convexity inequality for L-smooth, mu-strongly convex functions."""
    return ConvexityFactors(linear=2 * (1 - mu / L) / L, gradient=1 / L**2, point=mu / L, cross=mu / L**2)


CONVEX = ConvexityFactors(linear=1, gradient=0, point=0, cross=0)
SCALAR_BASIS = np.ones((1, 1, 1), object)  # the basis of a number


def convexity_form(points: Array, gradients: Array, factors: ConvexityFactors) -> Form:
    """Return a function that maps weights to the matrix of a weighted sum of convexity inequalities.

    `points` has a row for each point y, and `gradients` a row for its gradient u. For two points a and b, let
    `dy = y_a - y_b` and `du = u_a - u_b`. Then `weights[a, b]` multiplies the right side of their inequality:

        linear (f_a - f_b) >= gradient |du|^2 + point |dy|^2 + linear <u_b, dy> - 2 cross <du, dy>
    """
    u, y = gradients, points

    def form(weights: Array) -> Array:
        # D takes differences on both sides: `u' D y` is the weighted sum of <du, dy>.
        # S takes them only on the right: `u' S y` is the weighted sum of <u_b, dy>.
        D, S = _sums_over_pairs(weights)
        du_squared = u.T @ D @ u
        dy_squared = y.T @ D @ y
        last_two_terms = u.T @ (factors.linear * S - 2 * factors.cross * D) @ y
        return factors.gradient * du_squared + factors.point * dy_squared + symmetrised(last_two_terms)

    return form


def _sums_over_pairs(weights: Array) -> tuple[Array, Array]:
    """Return the matrices D and S that turn weighted sums over pairs of points (a, b) into matrix products.

    With the points y and their gradients u:

    - `u' D y` is the sum of `weights[a, b] (u_a - u_b) (y_a - y_b)`.
    - `u' S y` is the sum of `weights[a, b] u_b (y_a - y_b)`.

    The last point is the optimum. Its u and y are 0, so D and S need no row and no column for it.
    """
    # Multiplying out gives four products. Each one has its own matrix: `u' ua_yb y` sums `weights[a, b] u_a y_b`.
    # The slices `:-1` drop the optimum.
    ua_yb = weights[..., :-1, :-1]
    ub_ya = _transposed(ua_yb)
    ua_ya = _diagonal(weights.sum(axis=-1)[..., :-1])  # summed over all b
    ub_yb = _diagonal(weights.sum(axis=-2)[..., :-1])  # summed over all a
    D = ua_ya + ub_yb - ua_yb - ub_ya
    S = ub_ya - ub_yb
    return D, S


def error_bound_form(error: Operator) -> Form:
    """Return a function that maps a weight to the matrix of the form `weight (|e|^2 - (1 - delta) |v|^2)`.

    e is the error of a compressor with the input v. The compressor guarantees that the expression in brackets is at
    most 0, in expectation.
    """
    e_row, v_row = error.value, error.argument  # coefficients, whose outer products are the matrices of |e|^2 and |v|^2
    return lambda weight: weight * (np.outer(e_row, e_row) - (1 - error.delta) * np.outer(v_row, v_row))


def eigenvalue_form(argument: Array, value: Array, low: Any, high: Any) -> Form:
    """Return a function that maps a multiplier R `[k, k]` to the matrix of the form `(w - low z)' R (w - high z)`.

    `argument` has the coefficients of k vectors z, and `value` those of the mixed vectors `w = W z`, `[k, variables]`
    each. The form is at most 0 if R is positive definite, and the eigenvalues of W lie between `low` and `high`.
    """
    return lambda R: symmetrised((value - low * argument).T @ R @ (value - high * argument))


def symmetry_form(argument: Array, value: Array) -> Form:
    """Return a function that maps a skew-symmetric multiplier K to the matrix of the form `sum K[i, j] <z_i, w_j>`.

    Row i of `argument` has the coefficients of a vector z_i, and row i of `value` those of `w_i = W z_i`. A symmetric W
    gives `<z_i, w_j> = <z_j, w_i>`. So the terms (i, j) and (j, i) cancel, and the sum is 0 in every actual run.
    """
    return lambda K: symmetrised(argument.T @ K @ value)


def symmetrised(form: Array) -> Array:
    """Return the symmetric matrix of a quadratic form."""
    return (form + _transposed(form)) * (Fraction(1, 2) if form.dtype == object else 0.5)


def _transposed(matrix: Array) -> Array:
    return np.swapaxes(matrix, -1, -2)


def _diagonal(values: Array) -> Array:
    """Return vectors `[..., size]` as diagonal matrices."""
    matrices = np.zeros((*values.shape, values.shape[-1]), values.dtype)
    indices = np.arange(values.shape[-1])
    matrices[..., indices, indices] = values
    return matrices


def symmetric_basis(size: int) -> Array:
    """Return a basis `[size (size + 1) / 2, size, size]` of the symmetric matrices."""
    return _mirrored_unit_matrices(*np.triu_indices(size), size, 1)


def skew_basis(size: int) -> Array:
    """Return a basis `[size (size - 1) / 2, size, size]` of the skew-symmetric matrices."""
    return _mirrored_unit_matrices(*np.triu_indices(size, 1), size, -1)


def _mirrored_unit_matrices(rows: NDArray[np.int64], columns: NDArray[np.int64], size: int, sign: int) -> Array:
    """Return one matrix for each pair (row, column), with 1 at this entry and `sign` at the mirrored one."""
    basis = np.zeros((len(rows), size, size), object)
    numbers = np.arange(len(rows))
    basis[numbers, columns, rows] = sign
    basis[numbers, rows, columns] = 1
    return basis
