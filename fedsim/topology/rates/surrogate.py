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
from fedsim.topology.spectral import forms
from fedsim.topology.topology import Topology

Vector = NDArray[np.float64]
WARM = (4.0, 16.0)
FLOOR = 1e-9  # lower bound of an arc's rate, relative to the mean rate
FULL = (4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0)


def minimise(
    topology: Topology, rates: RateSet, powers: tuple[float, ...] = FULL, steps: int = 300, certify: bool = True
) -> tuple[Vector, float]:
    """Minimise the approximation for increasing p. Return the final arc rates, and the best certified lower bound.

    Args:
        topology: a connected graph.
        rates: the constraint set for the rates.
        powers: the value of p in each stage. A larger p approximates the maxima better.
        steps: maximum number of L-BFGS iterations per stage.
        certify: whether to compute the lower bound. Otherwise, it is 0.
    """
    from scipy.optimize import minimize

    arcs = np.ones(rates.arcs)
    bound = 0.0
    for power in powers:
        solution = minimize(
            _value_and_slope,
            arcs,
            args=(topology, rates, power),
            jac=True,
            method="L-BFGS-B",
            bounds=[(FLOOR, None)] * rates.arcs,
            options={"maxiter": steps, "maxcor": 20, "ftol": 1e-11, "gtol": 1e-9},
        )
        arcs = np.maximum(solution.x / solution.x.mean(), FLOOR)
        if certify:
            bound = max(bound, certified(topology, rates, arcs, power))
    largest_load = ((rates.cover @ arcs) / rates.caps).max()
    return arcs / largest_load, bound


def _value_and_slope(arcs: Vector, topology: Topology, rates: RateSet, power: float) -> tuple[float, Vector]:
    """Return a smooth form of the logarithm of `sqrt(chi1 chi2)` times the largest load, and its gradient `[arcs]`."""
    eigenvalues, vectors, inverse = decompose(topology, rates.merge @ arcs)
    log_chi1, eigenvalue_weights = _soft_max(-np.log(eigenvalues), power)
    resistances = forms(inverse, topology)
    log_resistance, resistance_weights = _soft_max(np.log(resistances), power)
    load = (rates.cover @ arcs) / rates.caps
    log_load, load_weights = _soft_max(np.log(load), power)
    # The gradient has one term each for chi1, the resistances and the load. Only the last is given by arc.
    edge_gradient = -0.5 * forms((vectors * (eigenvalue_weights / eigenvalues)) @ vectors.T, topology)
    laplacian = weighted_laplacian(resistance_weights / resistances, topology)
    edge_gradient -= 0.5 * forms(inverse @ laplacian @ inverse, topology)
    gradient = rates.merge.T @ edge_gradient + rates.cover.T @ (load_weights / load / rates.caps)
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


def certified(topology: Topology, rates: RateSet, arcs: Vector, power: float) -> float:
    """Return the certified lower bound of the optimum that follows from the p-norms' weights at these arc rates."""
    values, vectors, inverse = decompose(topology, rates.merge @ arcs)
    _, eigenvalue_weights = _soft_max(-np.log(values), power)
    _, resistance_weights = _soft_max(np.log(forms(inverse, topology)), power)
    return lower_bound(topology, rates, (vectors * eigenvalue_weights) @ vectors.T, resistance_weights, inverse)
