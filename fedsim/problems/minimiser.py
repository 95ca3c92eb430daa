"""Minimiser of a strongly convex problem without a closed form, by accelerated proximal gradient steps."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from fedsim.api.problem import Nodes, Problem
from fedsim.data.holding import holding_of

TOLERANCE = 1e-15  # the iteration ends when a step is at most this long, relative to the size of x
MAX_ITERATIONS = 200_000


def minimiser(problem: Problem, nodes: Nodes, pooled: Callable[[Any], Any] | None = None) -> torch.Tensor | None:
    """Return the minimiser `[dim]` of the mean of these nodes' `f_i` plus the composite term, or None.

    Nesterov's accelerated proximal gradient method runs until x no longer changes in double precision. The result is
    None without gradients, a known L and a known mu > 0. It is also None if `MAX_ITERATIONS` steps are not enough, for
    example because the user has specified a too small L.

    Args:
        pooled: a faster function for the mean gradient of these nodes, on NumPy arrays `[dim]`. With it, the momentum
            also restarts whenever it points uphill.
    """
    if problem.L is None or problem.mu is None or not problem.has_gradient:
        return None
    L = float(problem.L[nodes].mean())
    mu = float(problem.mu[nodes].mean())
    if mu <= 0:
        return None
    inverse_root_kappa = math.sqrt(mu / L)
    # The bound on the error falls by the factor `exp(-inverse_root_kappa / 2)` per step.
    needed_log_reduction = 35  # exp(-35) is near the rounding error
    needed_steps = 2 * needed_log_reduction / inverse_root_kappa
    if needed_steps > MAX_ITERATIONS:
        return None
    momentum = (1 - inverse_root_kappa) / (1 + inverse_root_kappa)
    gradient = _mean_gradient_function(problem, np.asarray(nodes), pooled)
    return _accelerated_descent(problem, gradient, L, momentum, restarts=pooled is not None)


def _mean_gradient_function(
    problem: Problem, nodes: Nodes, pooled_gradient: Callable[[Any], Any] | None
) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return a function from a point `[1, dim]` to the mean gradient of these nodes.

    It uses `pooled_gradient` if there is one, which computes the same for NumPy arrays `[dim]`, but faster.
    """
    if pooled_gradient is not None:
        return lambda x: torch.from_numpy(pooled_gradient(x[0].numpy()))[None]

    holding = holding_of(problem)

    def mean_of_nodes(x: torch.Tensor) -> torch.Tensor:
        if holding is None or not holding.is_partial:
            return problem.gradient(x.expand(len(nodes), -1).contiguous(), nodes).mean(dim=0, keepdim=True)
        of_held = problem.gradient(x.expand(len(holding.nodes), -1).contiguous(), holding.nodes)
        return torch.from_numpy(np.array(holding.of_all(of_held.numpy()))[nodes]).mean(dim=0, keepdim=True)

    return mean_of_nodes


def _accelerated_descent(
    problem: Problem, gradient: Callable[[torch.Tensor], torch.Tensor], L: float, momentum: float, restarts: bool
) -> torch.Tensor | None:
    """Take accelerated proximal gradient steps from 0. Return the limit `[dim]`, or None if they do not converge.

    With `restarts`, a step has no momentum if the move before it went uphill.
    """
    x = previous = torch.zeros(1, problem.dim, dtype=torch.float64)
    for _ in range(MAX_ITERATIONS):
        y = x + momentum * (x - previous)
        previous = x
        x = problem.prox(y - gradient(y) / L, 1.0 / L)
        step_length = float((x - y).abs().max())
        if not math.isfinite(step_length):
            return None
        if step_length <= TOLERANCE * max(1.0, float(x.abs().max())):
            return x[0]
        if restarts:
            # The gradient step went from y down to x, so `y - x` points uphill.
            has_moved_uphill = float(((y - x) * (x - previous)).sum()) > 0
            if has_moved_uphill:
                previous = x  # This makes the next momentum term 0.
    return None
