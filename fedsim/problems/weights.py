"""Weights of the nodes in the objective, and the text that says whether l2 includes the intercepts."""

from __future__ import annotations

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from fedsim.api.ranges import NonNegativeFloat
from fedsim.errors import InputError, quoted

Weights = Literal["uniform", "samples"] | list[NonNegativeFloat]


def scale_of(weights: Weights, records: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the factor of each node's mean loss in `f_i`, `[n]`, with mean 1. `records [n]` are numbers of records.

    Raises:
        InputError: the number of weights is not n, a weight is negative, or all weights are 0.
    """
    n = len(records)
    if isinstance(weights, str):
        is_valid = weights in ("uniform", "samples")
    else:
        is_valid = np.ndim(weights) == 1
    if not is_valid:
        raise InputError(
            f"problem.weights: got {quoted(weights)}. Use uniform, samples, or a list with one number for each node"
        )
    if isinstance(weights, str):
        by_records = weights == "samples" and np.ptp(records) > 0
        if not by_records:
            return np.ones(n)
        return records.astype(np.float64) * (n / int(records.sum()))
    if len(weights) != n or not 0 < sum(weights) < np.inf or min(weights) < 0:
        raise InputError(
            f"problem.weights: got {len(weights)} numbers for {n} nodes. Give one for each node, none "
            "below 0 and not all 0"
        )
    if not np.ptp(weights):
        return np.ones(n)
    return np.array(weights, dtype=np.float64) * (n / sum(weights))


def intercept_under(l2: float, is_penalised: bool, what: str = "the intercept", term: str = "l2") -> str:
    """Return the text of `fedsim check` on whether l2, or another term, includes the intercepts.

    It is empty if the weight of the term is 0.
    """
    if not l2:
        return ""
    if is_penalised:
        return f"{term} also shrinks {what}; problem.penalise_bias: false leaves it out, as scikit-learn does"
    return f"{term} leaves out {what}, as in scikit-learn (problem.penalise_bias: false)"
