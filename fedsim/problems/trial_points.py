"""The points at which fedsim tries a problem outside of its run, as in checks and in the probe.

A problem need not be defined outside of its constraints. An exception there can be caught, but a loop that never ends
cannot.
"""

from __future__ import annotations

import numpy as np
import torch

from fedsim.api.problem import Minibatch, Nodes, Problem, prox_of

_STEP = 1e-12  # With so small a step, a prox is the projection onto the domain of its term.


def trial_points(problem: Problem, x: torch.Tensor, nodes: Nodes | None = None) -> torch.Tensor:
    """Return the points `[rows, dim]` that the problem's term allows in place of x, or x itself if it allows these.

    By default, the rows belong to the first nodes.
    """
    if not problem.has_composite or problem._is_program:
        return x
    try:
        allowed = prox_of(problem, x.clone(), _STEP, np.arange(len(x)) if nodes is None else nodes).detach()
        is_kept = torch.isclose(allowed, x, rtol=1e-6, atol=0) | ~allowed.isfinite()
    except Exception:  # The run reports a faulty term with its cause.
        return x
    return x if is_kept.all() else x.where(is_kept, allowed)


def trial_segments(
    problem: Problem, x: torch.Tensor, offset: torch.Tensor, nodes: Nodes
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return x and its offset for central differences, so that both ends of `x +- offset` are trial points."""
    ends = x + offset, x - offset
    ahead, behind = (trial_points(problem, end, nodes) for end in ends)
    if ahead is ends[0] and behind is ends[1]:
        return x, offset
    return (ahead + behind) / 2, (ahead - behind) / 2


def spread_records(problem: Problem, nodes: Nodes, most: int) -> Minibatch | None:
    """Return at most so many evenly spread records of each node, or None if no node of the problem has more."""
    if np.max(problem.records) <= most:
        return None
    records = np.asarray(problem.records)[nodes, None]
    sizes = records.clip(1, most)
    places = np.arange(sizes.max())
    is_used = places < sizes
    return Minibatch(places * records // sizes * is_used, is_used / sizes, np.zeros(len(nodes), np.int64))
