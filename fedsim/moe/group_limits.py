"""The exact balanced assignment under group limits: a token may only use the experts of M of the G groups.

    max sum gamma_ik x_ik,  sum_k x_ik = K,  floor(L) <= sum_i x_ik <= ceil(L),  x_ik <= y_i,g(k),  sum_g y_ig <= M

This is an integer program, which HiGHS can solve if it is small enough. Dual prices p reduce its size. The value of an
assignment is at most D(p), minus the losses of its tokens against their best choices at these prices. Suppose that an
assignment with the value V is known. In a better assignment, no token loses more than D(p) - V. All choices with a
larger loss can therefore be left out.
"""

from __future__ import annotations

from itertools import combinations
from math import comb
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, RunError
from fedsim.moe.oracle import Assignment, dual_value
from fedsim.system.kernels import njit

Floats = NDArray[np.float64]
MOST = 2000  # largest number of ways to select M of G groups
STEPS = 300  # number of subgradient steps


class Choices(NamedTuple):
    """Best choices of the tokens for each selection of groups, `[T, S]`.

    Attributes:
        value: sum of the K best biased scores.
        least: smallest of these scores.
    """

    value: Floats
    least: Floats


def limited_assignment(scores: NDArray, top_k: int, groups: int, limited: int) -> Assignment:
    """Return the assignment `[T, E]` with the largest total score, balanced loads and `limited` groups per token.

    The result is exact to 1e-6. Its `bound` is the dual value at `prices`. It is slightly larger than the optimum,
    because under group limits no prices reach the optimum.

    Raises:
        InputError: there are too many ways to select groups.
    """
    if comb(groups, limited) > MOST:
        raise InputError(
            f"oracle: there are {comb(groups, limited)} ways to select {limited} of {groups} groups, "
            f"and the limit is {MOST}. Use oracle: none"
        )
    gamma = np.ascontiguousarray(scores, dtype=np.float64)
    group_sets = np.array(list(combinations(range(groups), limited)))
    prices, bound = _prices(gamma, top_k, groups, group_sets)
    choices = _choices(gamma + prices, group_sets, groups, top_k)
    # The program only gets the choices within `slack` of each token's best one. If its result is within `slack` of
    # the bound, no other choice can be part of a better one. Otherwise, the slack grows.
    slack = 1e-3 * float(gamma.std())
    while True:
        allowed = _allowed(gamma + prices, choices, group_sets, groups, slack)
        chosen = _solved(gamma, top_k, groups, limited, allowed)
        if chosen is None:
            gap = np.inf
        else:
            gap = bound - float(gamma[chosen].sum())
        if chosen is not None and gap <= slack + 1e-9:
            return Assignment(float(gamma[chosen].sum()), bound, prices, chosen, chosen.sum(axis=0))
        if slack > 2 * np.ptp(gamma) * top_k:
            raise RunError("exact assignment: no balanced one within the group limits was found")
        slack = min(gap + 1e-9, 8 * slack)


def _prices(gamma: Floats, top_k: int, groups: int, opened: NDArray[np.int64]) -> tuple[Floats, float]:
    """Return prices near the dual optimum, and the dual value there.

    They are the best point of a subgradient method.
    """
    tokens, experts = gamma.shape
    prices = np.zeros(experts)
    best_prices = prices
    lowest_value = np.inf
    target = tokens * top_k / experts
    step = 0.5 * float(gamma.std())
    group = np.arange(experts) * groups // experts
    for n in range(1, STEPS + 1):
        biased = gamma + prices
        choices = _choices(biased, opened, groups, top_k)
        favourite = choices.value.argmax(axis=1)
        value = dual_value(float(choices.value.max(axis=1).sum()), prices, tokens, top_k)
        if value < lowest_value:
            best_prices = prices
            lowest_value = value
        # A token uses the experts of its favourite groups whose scores reach its K-th best one.
        # `opened [sets, limited]` lists the groups of each set, and `favourite` is each token's best set.
        is_open = (opened[favourite][:, :, None] == group).any(axis=1)
        threshold = np.take_along_axis(choices.least, favourite[:, None], 1)
        loads = (is_open & (biased >= threshold)).sum(axis=0)
        prices = prices + step / n**0.7 * (target - loads) / target
    return best_prices, lowest_value


def _allowed(
    biased: Floats, choices: Choices, opened: NDArray[np.int64], groups: int, slack: float
) -> NDArray[np.bool_]:
    """Return the experts `[T, E]` with which a token loses at most `slack` against its best choice."""
    best = choices.value.max(axis=1, keepdims=True)
    is_allowed = np.zeros(biased.shape, np.bool_)
    width = biased.shape[1] // groups
    for place, chosen in enumerate(opened):
        value = choices.value[:, place, None]
        least = choices.least[:, place, None]
        for group in chosen:
            part = slice(group * width, (group + 1) * width)
            # To use an expert outside its top K, a token gives up the K-th best one, whose score is `least`.
            is_allowed[:, part] |= value + np.minimum(0.0, biased[:, part] - least) >= best - slack
    return is_allowed


def _solved(
    gamma: Floats, top_k: int, groups: int, limited: int, allowed: NDArray[np.bool_]
) -> NDArray[np.bool_] | None:
    """Return the best balanced assignment among the allowed choices, or None if there is none."""
    from scipy import sparse
    from scipy.optimize import Bounds, LinearConstraint, milp

    tokens, experts = gamma.shape
    low, extra = divmod(tokens * top_k, experts)
    token, expert = np.nonzero(allowed)
    token_groups, pair_of_use = np.unique(np.c_[token, expert * groups // experts], axis=0, return_inverse=True)
    # The variables are 0 or 1: whether a token uses an expert (`n_uses` of them), and a group (`n_pairs` of them).
    n_uses, n_pairs = len(token), len(token_groups)
    ones = np.ones(n_uses)
    expert_variables = np.arange(n_uses)
    group_variables = np.arange(n_pairs)
    experts_per_token = sparse.csr_array((ones, (token, expert_variables)), (tokens, n_uses + n_pairs))
    loads_of_experts = sparse.csr_array((ones, (expert, expert_variables)), (experts, n_uses + n_pairs))
    # A token may only use an expert if it uses its group.
    within_groups = sparse.csr_array(
        (
            np.r_[ones, -ones],
            (np.r_[expert_variables, expert_variables], np.r_[expert_variables, n_uses + pair_of_use.ravel()]),
        )
    )
    groups_of_token = sparse.csr_array(
        (np.ones(n_pairs), (token_groups[:, 0], n_uses + group_variables)), (tokens, n_uses + n_pairs)
    )
    answer = milp(
        np.r_[-gamma[token, expert], np.zeros(n_pairs)],
        constraints=[
            LinearConstraint(experts_per_token, top_k, top_k),
            LinearConstraint(loads_of_experts, low, low + (extra > 0)),
            LinearConstraint(within_groups, -np.inf, 0),
            LinearConstraint(groups_of_token, -np.inf, limited),
        ],
        bounds=Bounds(0, 1),
        integrality=1,
        options={"mip_rel_gap": 0},
    )
    if answer.x is None:
        return None
    chosen = np.zeros(gamma.shape, np.bool_)
    chosen[token, expert] = answer.x[:n_uses] > 0.5
    return chosen


def _choices(biased: Floats, opened: NDArray[np.int64], groups: int, top_k: int) -> Choices:
    """Return each token's sum of its top-k scores, and the least of them, for every set of open groups."""
    choices = Choices(np.empty((len(biased), len(opened))), np.empty((len(biased), len(opened))))
    # Each group's scores descend, and end in -inf, so that the merge never runs past a group.
    ordered = -np.sort(-biased.reshape(len(biased), groups, -1), axis=2)
    _merge(np.pad(ordered, ((0, 0), (0, 0), (0, 1)), constant_values=-np.inf), opened, top_k, *choices)
    return choices


@njit(cache=True)
def _merge(ordered, opened, top_k, value, least):  # pragma: no cover - compiled
    """Write the sum and the smallest of each token's K best scores in the selected groups, whose scores are sorted."""
    # `n_taken` counts the scores that each group has contributed. Each step takes the largest next score.
    n_taken = np.zeros(ordered.shape[1], np.int64)
    for i in range(ordered.shape[0]):
        for s in range(opened.shape[0]):
            n_taken[:] = 0
            total, last = 0.0, 0.0
            for _ in range(top_k):
                best = opened[s, 0]
                for place in range(1, opened.shape[1]):
                    g = opened[s, place]
                    if ordered[i, g, n_taken[g]] > ordered[i, best, n_taken[best]]:
                        best = g
                last = ordered[i, best, n_taken[best]]
                total += last
                n_taken[best] += 1
            value[i, s] = total
            least[i, s] = last
