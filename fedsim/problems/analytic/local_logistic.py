"""Solves the local problems of logistic regression by Newton's method: dual gradients and proximal steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from fedsim.problems.analytic.newton import Vector, conjugate_gradients

MOST_STEPS = 500
MAX_DIM_FOR_HESSIAN = 300  # largest dimension at which a step forms the Hessian
_RELATIVE_RESIDUAL = 1e-8  # conjugate gradients stop at this residual, relative to the norm of the gradient
NEGLIGIBLE_MARGIN_CHANGE = 1e-8  # along such a short step, the loss is quadratic up to rounding
NEGLIGIBLE_RELATIVE_STEP = 1e-13  # The points of a diverging method are too large for the absolute test.
# A Newton step that changes no margin by more than this always descends. The curvature then grows by at most the factor
# `exp(0.5)` along the step, and any factor below 2 guarantees descent.
SAFE_MARGIN_CHANGE = 0.5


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

    def gradient_and_curvature(x: Vector) -> tuple[Vector, Vector]:
        """Return the gradient, and the curvature of each record's loss."""
        error_chances = expit(-signs * (a @ x))
        g = ridge * x - linear - weight * (a.T @ (signs * error_chances))
        return g, weight * error_chances * (1 - error_chances)

    return _newton(
        gradient_and_curvature,
        step_for=lambda curvature, g: newton_step(a, curvature, ridge, g),
        margin_changes=lambda step: a @ step,
        dim=len(linear),
    )


def softmax_minimiser(a: Any, labels: NDArray[np.int64], weight: float, ridge: Vector, linear: Vector) -> Vector:
    """Return the minimiser of `weight sum_j cross_entropy(X a_j, label_j) + x' diag(ridge) x / 2 - linear'x`.

    The features `a` are `[records, d]`. The matrix X has one row of weights for each class, and x is X flattened.
    `ridge` and `linear` have the length of x.
    """
    from scipy.special import softmax

    def gradient_and_curvature(x: Vector) -> tuple[Vector, Vector]:
        """Return the gradient, and the probabilities `[records, classes]`, which determine the curvature."""
        probabilities = softmax(_logits(a, x), axis=1)
        one_hot = labels[:, None] == np.arange(probabilities.shape[1])
        errors = probabilities - one_hot
        loss_gradient = (a.T @ errors).T  # `[classes, features]`, which is the layout of the flat x
        return ridge * x - linear + weight * loss_gradient.ravel(), probabilities

    def logit_spread(step: Vector) -> Vector:
        """Return for each record the most by which a step changes a difference between two of its logits.

        The curvature depends on these differences, so Newton's method uses the result to limit its steps and to stop.
        """
        return np.ptp(_logits(a, step), axis=1)

    return _newton(
        gradient_and_curvature,
        step_for=lambda probabilities, g: _softmax_step(a, probabilities, weight, ridge, g),
        margin_changes=logit_spread,
        dim=len(linear),
    )


def _logits(a: Any, x: Vector) -> Vector:
    """Return the logits `[records, classes]` of the records a. The flat x has one row of weights for each class."""
    return a @ x.reshape(-1, a.shape[1]).T


def _softmax_step(features: Any, probabilities: Vector, weight: float, ridge: Vector, g: Vector) -> Vector:
    """Return Newton's step of softmax regression, the solution of `H step = g` for the gradient g.

    H is `weight` times the Hessian of the summed cross-entropy, plus `diag(ridge)`. Small dense problems form H, and
    the others only multiply by it. `features` is `[records, d]`, and `probabilities` is `[records, classes]`.
    """
    if isinstance(features, np.ndarray) and len(g) <= MAX_DIM_FOR_HESSIAN:
        return np.linalg.solve(weight * _softmax_hessian(features, probabilities) + np.diag(ridge), g)

    def hessian_times(v: Vector) -> Vector:
        """Return `H v`, which is the rate at which the gradient changes along v."""
        logit_changes = _logits(features, v)  # `[records, classes]`
        mean_change = (probabilities * logit_changes).sum(axis=1, keepdims=True)
        probability_changes = probabilities * (logit_changes - mean_change)
        gradient_change = (features.T @ probability_changes).T  # `[classes, d]`, which is the layout of the flat v
        return weight * gradient_change.ravel() + ridge * v

    return conjugate_gradients(hessian_times, g, tolerance=_RELATIVE_RESIDUAL * float(np.linalg.norm(g)))


def _softmax_hessian(features: Vector, probabilities: Vector) -> Vector:
    """Return the Hessian of the summed cross-entropy, `[classes * d, classes * d]`.

    Let A be `features [records, d]`, and B_k be A with each row multiplied by that record's probability of class k.
    For the classes k and l, the Hessian has the block `-B_k' B_l`. The diagonal blocks also get `B_k' A`.
    """
    from scipy.linalg import block_diag

    n_records, n_classes = probabilities.shape
    # `b = [B_0, B_1, ...]` has these matrices side by side, `[records, classes * d]`.
    b = (probabilities[:, :, None] * features[:, None, :]).reshape(n_records, -1)
    diagonal_blocks = np.split(b.T @ features, n_classes)  # `B_k' A` for each class k
    # pyright would need ten minutes to infer the result from SciPy's source.
    return cast(Any, block_diag)(*diagonal_blocks) - b.T @ b


def _newton(
    gradient_and_curvature: Callable[[Vector], tuple[Vector, Vector]],
    step_for: Callable[[Vector, Vector], Vector],
    margin_changes: Callable[[Vector], Vector],
    dim: int,
) -> Vector:
    """Return the point at which a gradient is 0, by Newton's method with steps that are halved if too long.

    A record's margin is the linear function of x on which its loss depends, such as `a'x`.

    Args:
        gradient_and_curvature: function from x to the gradient, and to the curvature of the records.
        step_for: function from this curvature and the gradient to the step, which is subtracted from x.
        margin_changes: function from a step to the changes of the records' margins.
        dim: length of x.
    """
    x = np.zeros(dim)
    # The simulated algorithm may diverge and pass huge numbers. It reports that itself, so NumPy need not warn.
    with np.errstate(all="ignore"):
        g, curvature = gradient_and_curvature(x)
        for _ in range(MOST_STEPS):
            # Newton's equation is only solved for a finite gradient other than 0. Otherwise g is the step: 0 leaves x
            # at the solution, and inf or nan passes the divergence on to the result.
            has_direction = np.isfinite(g).all() and g.any()
            step = step_for(curvature, g) if has_direction else g
            largest_change = float(np.abs(margin_changes(step)).max(initial=0.0))
            is_last_step = largest_change <= NEGLIGIBLE_MARGIN_CHANGE or np.isnan(largest_change)
            if is_last_step or np.abs(step).max() <= NEGLIGIBLE_RELATIVE_STEP * np.abs(x).max():
                return x - step
            size, g, curvature = _halve_until_descent(gradient_and_curvature, x, step, margin_change=largest_change)
            x = x - size * step
    return x


def _halve_until_descent(
    gradient_and_curvature: Callable[[Vector], tuple[Vector, Vector]], x: Vector, step: Vector, margin_change: float
) -> tuple[float, Vector, Vector]:
    """Return a step size for which `x - size * step` is sure to descend, and the gradient and curvature there.

    `step` is the Newton step of a convex function. `margin_change` is the most by which the whole step changes the
    argument of a record's loss, such as `a'x`. The size is halved until the step is short enough to be safe, or ends
    before the minimum along its line.
    """
    size = 1.0
    g, curvature = gradient_and_curvature(x - step)
    while size * margin_change > SAFE_MARGIN_CHANGE:
        slope_at_end = -(g @ step)  # in the direction of movement, which is `-step`
        has_passed_minimum = slope_at_end > 0
        if not has_passed_minimum:
            break
        size /= 2
        g, curvature = gradient_and_curvature(x - size * step)
    return size, g, curvature


def newton_step(a: Any, curvature: Vector, ridge: Vector, g: Vector) -> Vector:
    """Return the solution of `(a' diag(curvature) a + diag(ridge)) step = g`, for the features `a [records, dim]`.

    If the gradient g is 0 or not finite, the result is g itself.
    """
    if not np.isfinite(g).all() or not g.any():
        return g
    if isinstance(a, np.ndarray) and len(g) <= MAX_DIM_FOR_HESSIAN:
        return np.linalg.solve((a.T * curvature) @ a + np.diag(ridge), g)
    tolerance = _RELATIVE_RESIDUAL * float(np.linalg.norm(g))
    return conjugate_gradients(lambda v: a.T @ (curvature * (a @ v)) + ridge * v, g, tolerance)
