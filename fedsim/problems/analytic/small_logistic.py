"""The Newton method of `local_logistic.py`, compiled for small dense tables, on which NumPy's calls take the time."""

from __future__ import annotations

import math

import numpy as np

from fedsim.problems.analytic.local_logistic import (
    MOST_STEPS,
    NEGLIGIBLE_MARGIN_CHANGE,
    NEGLIGIBLE_RELATIVE_STEP,
    SAFE_MARGIN_CHANGE,
)
from fedsim.system.kernels import njit

# Up to this dimension, its few steps need no more arithmetic than the 70 or more gradients of Nesterov's method.
MAX_DIM = 64
MAX_RECORDS = 500  # For more records of a node, BLAS forms the Hessian faster.


@njit(cache=True, error_model="numpy")
def small_minimiser(a, signs, weight, ridge, linear):  # pragma: no cover - compiled
    """Return `local_logistic.minimiser` of these arguments."""
    n_records, dim = a.shape
    x, step, g = np.zeros(dim), np.zeros(dim), np.zeros(dim)
    curvature = np.zeros(n_records)
    _differentiate(a, signs, weight, ridge, linear, x, g, curvature)
    for _ in range(MOST_STEPS):
        _solve(a, curvature, ridge, g, step)
        largest_change = 0.0
        for j in range(n_records):
            largest_change = max(largest_change, abs(_dot(a[j], step)))
        # A step that is not finite fails the first test, and passes the divergence on to the result.
        is_notable = NEGLIGIBLE_RELATIVE_STEP**2 * _dot(x, x) < _dot(step, step) < math.inf
        if not is_notable or largest_change <= NEGLIGIBLE_MARGIN_CHANGE:
            return x - step
        size = 1.0
        while True:
            trial = x - size * step
            _differentiate(a, signs, weight, ridge, linear, trial, g, curvature)
            if not (size * largest_change > SAFE_MARGIN_CHANGE and _dot(g, step) < 0):
                break
            size /= 2
        x = trial
    return x


@njit
def _dot(u, v):  # pragma: no cover - compiled
    total = 0.0
    for k in range(len(u)):
        total += u[k] * v[k]
    return total


@njit(error_model="numpy")
def _differentiate(a, signs, weight, ridge, linear, x, g, curvature):  # pragma: no cover - compiled
    """Write the gradient at x into g, and the curvature of each record's loss into `curvature`."""
    for k in range(len(x)):
        g[k] = ridge[k] * x[k] - linear[k]
    for j in range(len(a)):
        error_chance = 1 / (1 + math.exp(min(signs[j] * _dot(a[j], x), 700.0)))
        curvature[j] = weight * error_chance * (1 - error_chance)
        slope = weight * signs[j] * error_chance
        for k in range(len(x)):
            g[k] -= slope * a[j, k]


@njit(error_model="numpy")
def _solve(a, curvature, ridge, g, step):  # pragma: no cover - compiled
    """Solve `(a' diag(curvature) a + diag(ridge)) step = g`. The matrix is positive definite, so it needs no pivots."""
    dim = len(g)
    hessian = np.zeros((dim, dim))  # Only its lower triangle is used.
    for j in range(len(a)):
        for row in range(dim):
            factor = curvature[j] * a[j, row]
            for column in range(row + 1):
                hessian[row, column] += factor * a[j, column]
    for k in range(dim):
        hessian[k, k] += ridge[k]
        step[k] = g[k]
    # Eliminate the unknowns from the last one on, and then substitute from the first one on.
    for k in range(dim - 1, 0, -1):
        for row in range(k):
            factor = hessian[k, row] / hessian[k, k]
            step[row] -= factor * step[k]
            for column in range(row + 1):
                hessian[row, column] -= factor * hessian[k, column]
    for k in range(dim):
        step[k] = (step[k] - _dot(hessian[k, :k], step[:k])) / hessian[k, k]
