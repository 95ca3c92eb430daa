"""The prox that follows the step of an optimiser.

A fixed point of `x = prox_{s r}(x - t g)` only minimises `f + r` if s = t. Optimisers change the step t along a
constant gradient g: to `eta / (1 - momentum)` with momentum, and to a separate number for each coordinate with Adam.
The prox gets the same step if that is possible. Otherwise, fedsim reports an error.

`is_common` says whether all nodes step along an estimate of the mean gradient. With their own gradients, Adam gives
each node another metric, and no step of the prox restores the objective.
"""

from __future__ import annotations

from typing import Any

import torch

from fedsim.algorithms.optimisers import SGD, Adam, Moments, Muon
from fedsim.api.algorithm import Oracle
from fedsim.api.problem import Problem
from fedsim.errors import Unsound


def prox_after(
    optimiser: SGD | Adam | Muon, x: torch.Tensor, moments: Moments, k: int, eta: float, f: Oracle, *, is_common: bool
) -> torch.Tensor:
    """Return the prox of the point x, which step number k has produced together with these `moments`."""
    step: Any = eta
    # Without a term, the groups of a training loop may differ in their momentum, so it must not be read.
    if moments is not None and f.has_composite and not _obstacle(optimiser, eta, is_common):
        if isinstance(optimiser, SGD):
            step = eta / (1.0 - optimiser.momentum)
        elif isinstance(optimiser, Adam):
            step = optimiser.steps_of_coordinates(moments, k, eta)
    return f.prox(x, step)


def refuse_other_minimiser(optimiser: SGD | Adam | Muon, eta: float, problem: Problem, *, is_common: bool) -> None:
    """Raise an InputError if the prox cannot follow the optimiser. `eta` is the largest step size of the run."""
    obstacle = problem.has_composite and _obstacle(optimiser, eta, is_common)
    if not obstacle:
        return
    if not is_common and isinstance(optimiser, Adam | Muon) and not problem._has_node_terms:
        obstacle += ", or dproxsgt"
    raise Unsound(f"algorithm.optimiser: the run would miss the minimiser with the composite term, since {obstacle}")


def _obstacle(optimiser: SGD | Adam | Muon, eta: float, is_common: bool) -> str | None:
    """Return why the prox cannot take the optimiser's step, with a remedy, or None."""
    if isinstance(optimiser, SGD):
        rho = optimiser._weak_convexity
        if rho and optimiser.momentum and eta / (1.0 - optimiser.momentum) * rho >= 1.0 - 1e-12:
            return f"its prox needs eta / (1 - momentum) < {1 / rho:g}. Use a smaller step size or momentum"
        return None
    if not is_common:
        return "each node rescales its own gradient. Use sgd with momentum"
    if not (isinstance(optimiser, Adam) and optimiser._has_separable_term):
        return "fedsim has no prox of this term in the optimiser's metric. Use sgd with momentum"
    return None
