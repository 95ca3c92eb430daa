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
WARM_START_POWERS = (4.0, 16.0)
FLOOR = 1e-9  # lower bound of an arc's rate, relative to the mean rate
FULL = (4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0)


def minimise(
    topology: Topology, rates: RateSet, powers: tuple[float, ...] = FULL, steps: int = 300, certify: bool = True
) -> tuple[Vector, float]:
    """Minimise a smooth approximation of the communication `sqrt(2 chi1 chi2)`, in which p-norms replace maxima.

    Each stage starts from the result of the one before. Return the final rates of the arcs (one or two per edge),
    scaled to fit the constraint set, and the best certified lower bound.

    Args:
        topology: a connected graph.
        rates: the constraint set for the rates.
        powers: the value of p in each stage. A larger p approximates the maxima better.
        steps: maximum number of L-BFGS iterations per stage.
        certify: whether to compute the lower bound. Otherwise, it is 0.
    """
    from scipy.optimize import minimize

    n_arcs = rates.arcs
    arc_rates = np.ones(n_arcs)
    bound = 0.0
    for power in powers:
        solution = minimize(
            _value_and_slope,
            arc_rates,
            args=(topology, rates, power),
            jac=True,
            method="L-BFGS-B",
            bounds=[(FLOOR, None)] * n_arcs,
            options={"maxiter": steps, "maxcor": 20, "ftol": 1e-11, "gtol": 1e-9},
        )
        arc_rates = np.maximum(solution.x / solution.x.mean(), FLOOR)
        if certify:
            bound = max(bound, certified_lower_bound(topology, rates, arc_rates, power))
    loads = rates.arcs_to_loads @ arc_rates  # one for each constraint
    largest_load = (loads / rates.caps).max()
    return arc_rates / largest_load, bound


def _value_and_slope(arc_rates: Vector, topology: Topology, constraints: RateSet, power: float) -> tuple[float, Vector]:
    """Return a smooth form of `log(sqrt(largest resistance / lambda_2) * largest load)`, and its gradient.

    Each maximum is replaced by a p-norm with p = `power`. Its logarithm has a weighted mean of the terms' logarithmic
    derivatives as its gradient. chi1 is `1 / lambda_2`. `arcs_to_edges` sums the arc rates for each edge, and
    `arcs_to_loads` gives the load on each constraint. `edge_quadratic_forms(M)` is `b' M b` for each edge, where b is
    +1 and -1 at the edge's ends.
    """
    eigenvalues, vectors, laplacian_inverse = decompose(topology, constraints.arcs_to_edges @ arc_rates)
    log_chi1, eigenvalue_weights = _soft_max(-np.log(eigenvalues), power)
    resistances = edge_quadratic_forms(laplacian_inverse, topology)
    log_resistance, resistance_weights = _soft_max(np.log(resistances), power)
    load = (constraints.arcs_to_loads @ arc_rates) / constraints.caps
    log_load, load_weights = _soft_max(np.log(load), power)

    # The derivative of an eigenvalue by an edge's rate is `(b . eigenvector)^2`.
    chi1_slope = -edge_quadratic_forms((vectors * (eigenvalue_weights / eigenvalues)) @ vectors.T, topology)
    # The derivative of the resistance of edge f by an edge's rate is `-(b' laplacian_inverse b_f)^2`.
    laplacian = weighted_laplacian(resistance_weights / resistances, topology)
    resistance_slope = -edge_quadratic_forms(laplacian_inverse @ laplacian @ laplacian_inverse, topology)
    # The loads are linear in the arc rates. `arcs_to_edges.T` gives each arc the two slopes of its edge.
    load_slope = constraints.arcs_to_loads.T @ (load_weights / load / constraints.caps)
    gradient = constraints.arcs_to_edges.T @ (0.5 * chi1_slope + 0.5 * resistance_slope) + load_slope
    return 0.5 * log_chi1 + 0.5 * log_resistance + log_load, gradient


def decompose(topology: Topology, weights: Vector) -> tuple[Vector, NDArray[np.float64], NDArray[np.float64]]:
    """Return the positive eigenvalues `[n-1]` of the Laplacian, the eigenvectors `[n, n-1]`, and its pseudo-inverse."""
    from scipy.linalg import eigh

    values, vectors = eigh(weighted_laplacian(weights, topology), driver="evd", check_finite=False)
    values = np.maximum(values[1:], 1e-300)
    vectors = vectors[:, 1:]
    return values, vectors, (vectors / values) @ vectors.T


def _soft_max(logs: Vector, power: float) -> tuple[float, Vector]:
    """Return `(1/p) log sum exp(p logs)` and its gradient, the weights."""
    top = logs.max()
    weights = np.exp(power * (logs - top))
    total = weights.sum()
    return float(top + np.log(total) / power), weights / total


def certified_lower_bound(topology: Topology, rates: RateSet, arcs: Vector, power: float) -> float:
    """Return a proven lower bound of the communication `sqrt(2 chi1 chi2)` of all rates in the constraint set `rates`.

    At the arc rates `arcs`, soft maxima with this `power` give most weight to the smallest eigenvalues and the largest
    resistances. These weights serve as the dual candidate of `lower_bound`.
    """
    constraints = rates
    edge_rates = constraints.arcs_to_edges @ arcs  # An edge's rate is the sum of those of its one or two arcs.
    eigenvalues, eigenvectors, laplacian_inverse = decompose(topology, edge_rates)
    _, eigenvalue_weights = _soft_max(-np.log(eigenvalues), power)
    resistances = edge_quadratic_forms(laplacian_inverse, topology)
    _, resistance_weights = _soft_max(np.log(resistances), power)
    dual_matrix = (eigenvectors * eigenvalue_weights) @ eigenvectors.T  # the weighted sum of the eigenprojectors
    return lower_bound(topology, constraints, q=dual_matrix, p=resistance_weights, inverse=laplacian_inverse)
