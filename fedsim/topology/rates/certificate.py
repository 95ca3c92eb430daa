"""A certified lower bound of `sqrt(2 chi1 chi2)` over a constraint set for the rates, from any dual candidate.

Let `Q` be positive semidefinite with trace 1 and `Q 1 = 0`, let `p` be probabilities of the edges, and `P` the
pseudo-inverse of any Laplacian. Define `a_e = b_e^T Q b_e`, `d_e = b_e^T P Lap(p) P b_e` and
`rho = sum_f p_f b_f^T P b_f`. Then all rates `w` satisfy `lambda_2(w) <= a . w` and `max_e R_e(w) >= 2 rho - d . w`.
The rates `c w` have the resistances `R_e(w) / c`. With `c = rho / (d . w)`, this gives `max_e R_e >= rho^2 / (d . w)`.
Therefore, `sqrt(2 chi1 chi2) >= 2 rho / h(s a + d / s)` for all rates in the set and every `s > 0`, with the support
function `h` of the set. The bound is valid even if the solver that computed `Q`, `p` and `P` is inaccurate.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.rates.affordable_sets import RateSet
from fedsim.topology.spectral import edge_quadratic_forms
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]


class Answer(NamedTuple):
    """The result of a solver.

    Attributes:
        rates: edge rates `[m]` in the constraint set.
        bound: the certified lower bound of `sqrt(2 chi1 chi2)`.
        solver: the solver's name, for the user.
        was_interrupted: whether Ctrl-C has stopped the solver, so that the rates are only the best so far.
    """

    rates: Vector
    bound: float
    solver: str
    was_interrupted: bool = False


def weighted_laplacian(weights: Vector, topology: Topology) -> Matrix:
    """Return the dense Laplacian `[n, n]` of edge weights `[m]`."""
    n = topology.n
    u, v = topology.edges.T
    matrix = np.zeros((n, n))
    matrix[u, v] = matrix[v, u] = -weights
    matrix[np.diag_indices(n)] = np.bincount(u, weights, n) + np.bincount(v, weights, n)
    return matrix


def lower_bound(topology: Topology, constraints: RateSet, q: Matrix, p: Vector, inverse: Matrix) -> float:
    """Return a lower bound of `sqrt(2 chi1 chi2)`, the communication that any rates in a constraint set need.

    `2 chi1 chi2` equals `R / lambda_2`, where R is the largest effective resistance. The bound follows from a candidate
    `q`, `p`, `inverse` for the dual problem. It is valid for every candidate, and tight for the optimal one.

    Args:
        topology: the graph.
        constraints: the constraint set for the rates.
        q: positive semidefinite matrix `[n, n]`. It is projected on vectors with sum 0, and normalised.
        p: nonnegative weights of the edges `[m]`. They are normalised.
        inverse: pseudo-inverse of any Laplacian `[n, n]`.
    """
    # The candidate gives two inequalities that hold for all edge rates w.
    a = _connectivity_slopes(topology, q)  # lambda_2 <= a . w
    rho, d = _mean_resistance_and_slopes(topology, p, inverse)  # R >= rho^2 / (d . w)

    # Divide them, and then use `sqrt(x y) <= (s x + y / s) / 2`, which holds for every s > 0:
    #
    #     sqrt(R / lambda_2)  >=  rho / sqrt((a . w) (d . w))  >=  2 rho / ((s a + d / s) . w)
    #
    # The largest denominator over all w gives a bound for the whole set. The search then chooses the best s.
    def denominator(s: float) -> float:
        """Return the largest `(s a + d / s) . w` over all rates w in the constraint set."""
        return constraints.support(s * a + d / s)

    first_guess_of_s = np.sqrt(d.max() / a.max())
    return 2 * rho / _golden_section_minimum(denominator, near=first_guess_of_s)


def _connectivity_slopes(topology: Topology, matrix: Matrix) -> Vector:
    """Return a slope for each edge, such that all edge rates w satisfy `lambda_2(w) <= slopes . w`.

    The slope of the edge (u, v) is `Q_uu + Q_vv - 2 Q_uv`. Q is `matrix` after it was centred, projected on the
    positive semidefinite matrices, and scaled to trace 1.
    """
    symmetric = 0.5 * (matrix + matrix.T)
    centred = _centre(_centre(symmetric).T)  # The columns and the rows now sum to 0.
    del symmetric  # Each of these matrices is dense, `[n, n]`.
    semidefinite = _positive_part(centred)
    del centred
    return edge_quadratic_forms(semidefinite, topology) / np.trace(semidefinite)


def _mean_resistance_and_slopes(
    topology: Topology, edge_weights: Vector, laplacian_inverse: Matrix
) -> tuple[float, Vector]:
    """Return the weighted mean of the edges' effective resistances, and how fast it falls with each edge's rate.

    Both are evaluated at the rates whose Laplacian has the pseudo-inverse `laplacian_inverse`. The mean uses
    `edge_weights [m]`, after negative ones are set to 0 and the others are scaled to the sum 1.
    """
    weights = np.maximum(edge_weights, 0)
    weights = weights / weights.sum()
    # Let P be `laplacian_inverse`, and let b_e be +1 and -1 at the ends of the edge e. The resistance of an edge f
    # falls with the rate of e at the slope `(b_e' P b_f)^2`. The weighted sum over f is `b_e' P Lap(weights) P b_e`.
    # `edge_quadratic_forms(A)` is `b_e' A b_e` for each edge e.
    slopes = edge_quadratic_forms(
        laplacian_inverse @ weighted_laplacian(weights, topology) @ laplacian_inverse, topology
    )
    resistances = edge_quadratic_forms(laplacian_inverse, topology)
    return float(weights @ resistances), slopes


def _centre(matrix: Matrix) -> Matrix:
    return matrix - matrix.mean(axis=0)


def _positive_part(matrix: Matrix) -> Matrix:
    """Return the matrix without negative eigenvalues, which can result from rounding errors."""
    values, vectors = np.linalg.eigh(matrix)
    return (vectors * np.maximum(values, 0)) @ vectors.T


def _golden_section_minimum(function, near: float) -> float:
    """Return the smallest value of a quasi-convex function of `s > 0`, by golden-section search in `log s`.

    The search covers `log(near) - 4` to `log(near) + 4`. It narrows an interval with `low < left < right < high`.
    """
    ratio = (np.sqrt(5) - 1) / 2
    low = np.log(near) - 4
    high = np.log(near) + 4
    left = high - ratio * (high - low)
    right = low + ratio * (high - low)
    at_left = function(np.exp(left))
    at_right = function(np.exp(right))
    while high - low > 1e-5:
        if at_left < at_right:
            high = right
            right = left
            at_right = at_left
            left = high - ratio * (high - low)
            at_left = function(np.exp(left))
        else:
            low = left
            left = right
            at_left = at_right
            right = low + ratio * (high - low)
            at_right = function(np.exp(right))
    return float(min(at_left, at_right))
