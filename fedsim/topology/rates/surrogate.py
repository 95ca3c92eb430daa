"""A smooth approximation of `sqrt(2 chi1 chi2)`, with p-norms instead of maxima, which is minimised by L-BFGS.

An evaluation costs one eigendecomposition, `O(n^3)`, and `O(m)`. The result is the start of the interior-point method.
On graphs with many edges per node, it replaces this method, whose matrices over pairs of edges become too expensive or
too large. The constraint set enters by the p-norm of its gauge. Therefore, the objective does not depend on the scale
of the rates.

If `p` is moderate, the weights of the p-norms are the dual optimum of a similar problem. Therefore, every stage gives a
certified lower bound. This only works if the variables are the rates themselves, with a positive lower bound. With
logarithms of the rates (softmax), rates close to zero hardly change, the weights are far from dual feasible, and the
bounds are wrong by 30 %.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.topology.rates.affordable_sets import RateSet
from fedsim.topology.rates.certificate import lower_bound, weighted_laplacian
from fedsim.topology.spectral import edge_quadratic_forms
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
Matrix = NDArray[np.float64]
WARM_START_POWERS = (4.0, 16.0)
FLOOR = 1e-9  # lower bound of an arc's rate, relative to the mean rate
FULL = (4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0)


def minimise(
    topology: Topology, constraints: RateSet, powers: tuple[float, ...] = FULL, steps: int = 300, certify: bool = True
) -> tuple[Vector, float]:
    """Minimise a smooth approximation of the communication `sqrt(2 chi1 chi2)`, in which p-norms replace maxima.

    chi1 is `1 / lambda_2`, and chi2 is half the largest effective resistance. Each stage starts from the result of the
    one before. Return the final rates of the arcs (one or two per edge), scaled to fit the constraint set, and the
    best proven lower bound of the communication.

    Args:
        topology: a connected graph.
        constraints: the constraint set for the rates.
        powers: the value of p in each stage. A larger p approximates the maxima better.
        steps: maximum number of L-BFGS iterations per stage.
        certify: whether to compute the lower bound. Otherwise, it is 0.
    """
    from scipy.optimize import minimize

    n_arcs = constraints.arcs
    arc_rates = np.ones(n_arcs)
    bound = 0.0
    for power in powers:
        solution = minimize(
            _value_and_slope,
            arc_rates,
            args=(topology, constraints, power),
            jac=True,
            method="L-BFGS-B",
            bounds=[(FLOOR, None)] * n_arcs,
            options={"maxiter": steps, "maxcor": 20, "ftol": 1e-11, "gtol": 1e-9},
        )
        # The objective does not depend on the scale of the rates, so each stage starts with the mean 1.
        arc_rates = np.maximum(solution.x / solution.x.mean(), FLOOR)
        if certify:
            bound = max(bound, certified_lower_bound(topology, constraints, arc_rates, power))
    loads = constraints.arcs_to_loads @ arc_rates  # one for each constraint
    largest_load = (loads / constraints.caps).max()
    return arc_rates / largest_load, bound


def certified_lower_bound(topology: Topology, constraints: RateSet, arc_rates: Vector, power: float) -> float:
    """Return a proven lower bound of the communication that any rates within the constraints need.

    The communication is `sqrt(largest effective resistance / lambda_2)`. `lower_bound` derives a bound from any weights
    on the eigenvectors and on the edges. Here, the weights favour the smallest eigenvalues and the largest resistances
    at the trial `arc_rates`. A larger `power` favours them more.
    """
    edge_rates = constraints.arcs_to_edges @ arc_rates
    positive_eigenvalues, eigenvectors, laplacian_inverse = decompose(topology, edge_rates)
    _, eigenvalue_weights = _smooth_maximum(-np.log(positive_eigenvalues), power)
    resistances = edge_quadratic_forms(laplacian_inverse, topology)
    _, resistance_weights = _smooth_maximum(np.log(resistances), power)
    dual_matrix = _sum_of_outer_products(eigenvectors, eigenvalue_weights)
    return lower_bound(topology, constraints, q=dual_matrix, p=resistance_weights, inverse=laplacian_inverse)


def decompose(topology: Topology, weights: Vector) -> tuple[Vector, NDArray[np.float64], NDArray[np.float64]]:
    """Return the positive eigenvalues `[n-1]` of the Laplacian, the eigenvectors `[n, n-1]`, and its pseudo-inverse."""
    from scipy.linalg import eigh

    values, vectors = eigh(weighted_laplacian(weights, topology), driver="evd", check_finite=False)
    # The first eigenvalue is 0 and is left out. Rounding errors must not make another one zero or negative.
    values = np.maximum(values[1:], 1e-300)
    vectors = vectors[:, 1:]
    return values, vectors, (vectors / values) @ vectors.T


def _value_and_slope(arc_rates: Vector, topology: Topology, constraints: RateSet, power: float) -> tuple[float, Vector]:
    """Return a smooth form of `log(sqrt(largest resistance / lambda_2) * largest load)`, and its gradient.

    Each maximum is replaced by a p-norm with p = `power`. An edge has one or two arcs, whose rates add up.
    """
    eigenvalues, vectors, laplacian_inverse = decompose(topology, constraints.arcs_to_edges @ arc_rates)

    # The largest of the values `-log(eigenvalue)` is `log(1 / lambda_2)`. An eigenvalue with the eigenvector x grows
    # with the rate of the edge (u, v) at the slope `(x[u] - x[v])^2`, which is the edge's quadratic form of `x x'`.
    log_chi1, gradient_by_logs = _smooth_maximum(-np.log(eigenvalues), power)
    fall_per_eigenvalue = gradient_by_logs / eigenvalues
    chi1_slope = -edge_quadratic_forms(_sum_of_outer_products(vectors, fall_per_eigenvalue), topology)

    resistances = edge_quadratic_forms(laplacian_inverse, topology)
    log_resistance, gradient_by_resistances = _smooth_log_of_largest(resistances, power)
    resistance_slope = _gradient_of_resistance_sum(topology, laplacian_inverse, weights=gradient_by_resistances)

    # A load counts relative to its limit. Unlike the two slopes above, its slope is by the rates of the arcs.
    relative_loads = (constraints.arcs_to_loads @ arc_rates) / constraints.caps
    log_load, gradient_by_relative_loads = _smooth_log_of_largest(relative_loads, power)
    load_slope = constraints.arcs_to_loads.T @ (gradient_by_relative_loads / constraints.caps)

    # `arcs_to_edges.T` gives each arc the two slopes of its edge.
    gradient = constraints.arcs_to_edges.T @ (0.5 * chi1_slope + 0.5 * resistance_slope) + load_slope
    return 0.5 * log_chi1 + 0.5 * log_resistance + log_load, gradient


def _gradient_of_resistance_sum(topology: Topology, laplacian_inverse: Matrix, weights: Vector) -> Vector:
    """Return the gradient by the edge rates of a weighted sum of the edges' effective resistances.

    With P = `laplacian_inverse`, the sum is `trace(W P)`, where W is the Laplacian of the `weights`. Its gradient by
    the Laplacian of the rates is `-P W P`. Each edge's quadratic form of this matrix is the derivative by its rate.
    """
    laplacian_of_weights = weighted_laplacian(weights, topology)
    return -edge_quadratic_forms(laplacian_inverse @ laplacian_of_weights @ laplacian_inverse, topology)


def _smooth_log_of_largest(values: Vector, power: float) -> tuple[float, Vector]:
    """Return a smooth form of `log(max(values))` for positive values, and its gradient by the values."""
    smooth_log, gradient_by_logs = _smooth_maximum(np.log(values), power)
    return smooth_log, gradient_by_logs / values  # The derivative of `log(x)` is `1 / x`.


def _smooth_maximum(logs: Vector, power: float) -> tuple[float, Vector]:
    """Return a smooth maximum of `logs`, `log(sum(exp(power * logs))) / power`, and its gradient by `logs`.

    The gradient consists of weights that sum to 1, and the largest entries get the most weight.
    """
    top = logs.max()
    weights = np.exp(power * (logs - top))
    total = weights.sum()
    return float(top + np.log(total) / power), weights / total


def _sum_of_outer_products(vectors: Matrix, weights: Vector) -> Matrix:
    """Return the sum of `weight * x x'` over the columns x of `vectors`."""
    return (vectors * weights) @ vectors.T
