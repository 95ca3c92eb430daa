"""Weights of the nodes in the objective, and the text that says whether l2 includes the intercepts."""

from __future__ import annotations

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from fedsim.api.ranges import NonNegativeFloat
from fedsim.errors import InputError, quoted

Weights = Literal["uniform", "samples"] | list[NonNegativeFloat]


def scale_of(weights: Weights, records: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the factors `[n]` by which each node's mean loss is multiplied in `f_i`. Their mean is 1.

    Args:
        weights: `uniform` for equal factors, `samples` for factors in proportion to `records`, or a list of n numbers.
        records: the number of records of each node.

    Raises:
        InputError: the number of weights is not n, a weight is negative, or all weights are 0.
    """
    n = len(records)
    if isinstance(weights, str):
        if weights == "uniform":
            return np.ones(n)
        if weights == "samples":
            return _with_mean_one(records, total=int(records.sum()))
    elif np.ndim(weights) == 1:
        _check_listed_weights(weights, n)
        return _with_mean_one(weights, total=sum(weights))
    raise InputError(
        f"problem.weights: got {quoted(weights)}. Use uniform, samples, or a list with one number for each node"
    )


def _check_listed_weights(weights: list[float], n: int) -> None:
    """Raise an InputError unless there are n weights, none is negative, and their sum is positive and finite."""
    if len(weights) != n or not 0 < sum(weights) < np.inf or min(weights) < 0:
        raise InputError(
            f"problem.weights: got {len(weights)} numbers for {n} nodes. Give one for each node, none "
            "below 0 and not all 0"
        )


def _with_mean_one(values: list[float] | NDArray[np.int64], total: float) -> NDArray[np.float64]:
    """Scale values whose sum is `total` to the mean 1. Equal values become exactly 1."""
    if np.ptp(values) == 0:
        return np.ones(len(values))
    return np.array(values, dtype=np.float64) * (len(values) / total)


def intercept_penalty_note(l2: float, is_penalised: bool, what: str = "the intercept", term: str = "l2") -> str:
    """Return the sentence of `fedsim check` that says whether a penalty applies to the intercept.

    Args:
        l2: the weight of the penalty, whichever it is. If it is 0, the sentence is empty.
        is_penalised: whether the penalty includes the intercept.
        what: the words for the intercept in the sentence.
        term: the name of the penalty in the sentence.
    """
    if not l2:
        return ""
    if is_penalised:
        return f"{term} also shrinks {what}; problem.penalise_bias: false leaves it out, as scikit-learn does"
    return f"{term} leaves out {what}, as in scikit-learn (problem.penalise_bias: false)"
