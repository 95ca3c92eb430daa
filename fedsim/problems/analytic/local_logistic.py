"""Solves the local problems of logistic regression by Newton's method: dual gradients and proximal steps."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.problems.analytic.newton import Vector, conjugate_gradients

MOST_STEPS = 500
DENSE = 300  # largest dimension at which a step forms the Hessian


def minimiser(a: Any, signs: Vector, weight: float, ridge: Vector, linear: Vector) -> Vector:
    """Return the minimiser of `weight sum_j log(1 + exp(-y_j a_j'x)) + x' diag(ridge) x / 2 - linear'x`.

    Args:
        a: the features `[records, dim]`, dense or sparse.
        signs: the labels y, -1 or 1.
        weight: factor of each record's loss.
        ridge: positive numbers `[dim]`.
        linear: `[dim]`. If a number is not finite, neither is the result.
    """
    from scipy.special import expit

    def gradient(x: Vector) -> tuple[Vector, Vector]:
        wrong = expit(-signs * (a @ x))
        return ridge * x - linear - weight * (a.T @ (signs * wrong)), weight * wrong * (1 - wrong)

    x = np.zeros_like(linear)
    # A diverging method passes huge numbers, and reports them itself.
    with np.errstate(all="ignore"):
        g, curvature = gradient(x)
        for _ in range(MOST_STEPS):
            step = _newton_step(a, curvature, ridge, g)
            # The loss is a quadratic up to rounding errors if no record's margin changes by more than this.
            change = float(np.abs(a @ step).max(initial=0.0))
            if not change > 1e-8:
                return x - step
            size = 1.0
            g, curvature = gradient(x - step)
            # The curvature of a record changes by at most the factor exp(change), so short steps always descend. Longer
            # ones do if the slope at their end is not positive, because the function is convex.
            while size * change > 0.5 and g @ step < 0:
                size /= 2
                g, curvature = gradient(x - size * step)
            x = x - size * step
    return x


def _newton_step(a: Any, curvature: Vector, ridge: Vector, g: Vector) -> Vector:
    if not np.isfinite(g).all() or not g.any():
        return g
    if isinstance(a, np.ndarray) and len(g) <= DENSE:
        return np.linalg.solve((a.T * curvature) @ a + np.diag(ridge), g)
    tolerance = 1e-8 * float(np.linalg.norm(g))
    return conjugate_gradients(lambda v: a.T @ (curvature * (a @ v)) + ridge * v, g, tolerance)
