"""Measures the scale of a black box, so that a search starts near its best step size in any units.

In a box, far too large steps do not diverge. They bounce between the walls, so their scores would not lead a search
downwards.
"""

from __future__ import annotations

import math
from statistics import pstdev
from typing import Any

import numpy as np
import torch

from fedsim.api.problem import Problem, smooth_part
from fedsim.api.search import Scales
from fedsim.data.holding import holding_of
from fedsim.engine.features.queries import MAX_LOGGED_DIM
from fedsim.system.generators import seeded

N_QUERIES = 8
# A linear function with the standard deviation s on the unit cube has slopes of about `s sqrt(12 / dim)`. With
# `L = 40 s / sqrt(dim)`, the step 1/L moves each coordinate by about a tenth of the box.
L_PER_SPREAD = 40


def has_unknown_scale(problem: Problem) -> bool:
    """Return whether a problem has a box but no L, and any rank can query its values."""
    is_bounded = problem.box is not None and math.isfinite(problem.box[1] - problem.box[0])
    return is_bounded and not (problem.largest_L or problem.only_ranks or holding_of(problem))


def measure_scale(problem: Problem) -> dict[str, Any]:
    """Query node 0 at fixed random points, without any composite term.

    Returns:
        The power of ten that replaces `L`, the `values` with None for each failure, and in low dimensions the points
        `x` in the user's units.
    """
    smooth = smooth_part(problem)
    assert smooth.box is not None
    low, high = smooth.box
    points = torch.from_numpy(np.random.default_rng(0).uniform(low, high, (N_QUERIES, smooth.dim))).to(smooth.dtype)
    with seeded(0):
        values = smooth.values(points[None], np.zeros(1, np.int64))[0].tolist()

    finite = [*filter(math.isfinite, values)]
    spread = pstdev(finite) if finite else 0.0
    estimate = L_PER_SPREAD * spread / (math.sqrt(smooth.dim) * (high - low) ** 2)
    # The rounding keeps noise, and the last digits of a machine, from changing the cells of the search.
    log: dict[str, Any] = {"L": 10.0 ** round(math.log10(estimate)) if 1e-100 < estimate < 1e100 else Scales.L}
    log["values"] = [value if math.isfinite(value) else None for value in values]
    if smooth.dim <= MAX_LOGGED_DIM:
        converted = smooth.in_user_units(points)
        log["x"] = (points if converted is None else converted).tolist()
    return log
