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
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError, RunError
from fedsim.moe.oracle import Assignment, dual_value
from fedsim.system.kernels import njit

Floats = NDArray[np.float64]
MAX_GROUP_SETS = 2000  # largest number of ways to select M of G groups
N_SUBGRADIENT_STEPS = 300  # number of subgradient steps
FIRST_RELATIVE_SLACK = 1e-3  # in standard deviations of the scores
MAX_SLACK_GROWTH = 8  # from one integer program to the next
ROUNDING_MARGIN = 1e-9


class Choices(NamedTuple):
    """Best choices of the tokens for each selection of groups, `[T, S]`.

    Attributes:
        total: sum of the K best biased scores.
        kth_score: smallest of these scores.
    """

    total: Floats
    kth_score: Floats


def limited_assignment(scores: NDArray, top_k: int, groups: int, limited: int) -> Assignment:
    """Return the assignment of tokens to experts that has balanced loads and the largest total score.

    `scores` is `[tokens, experts]`. The experts form `groups` groups, and `limited` is the number of groups that a
    token may use. The total score is exact to 1e-6.

    The result also has a bias for each expert (the dual variables), and the upper bound of the total score that these
    biases prove. Under group limits, that bound stays slightly above the optimum.

    Raises:
        InputError: there are too many ways to select groups.
    """
    if comb(groups, limited) > MAX_GROUP_SETS:
        raise InputError(
            f"oracle: there are {comb(groups, limited)} ways to select {limited} of {groups} groups, "
            f"and the limit is {MAX_GROUP_SETS}. Use oracle: none"
        )
    group_sets = np.array(list(combinations(range(groups), limited)))  # A token may use the groups of one row together.
    scores = np.ascontiguousarray(scores, dtype=np.float64)
    biases, upper_bound = _subgradient_biases(scores, top_k, groups, group_sets)
    biased = scores + biases
    best_by_set = _best_choices(biased, group_sets, groups, top_k)

    # An expert is a candidate for a token if using it costs the token at most `slack` of its best biased total. With
    # any other expert, an assignment is more than `slack` below the upper bound. So the best assignment among the
    # candidates is the best of all if it is within `slack` of that bound.
    slack = FIRST_RELATIVE_SLACK * float(scores.std())
    slack_for_all_experts = 2 * np.ptp(scores) * top_k  # This assumes that the biases vary no more than the scores.
    while True:
        is_candidate = _candidate_experts(biased, best_by_set, group_sets, groups, slack)
        is_chosen = _solve_integer_program(scores, top_k, groups, limited, is_candidate)
        gap = np.inf
        if is_chosen is not None:
            value = float(scores[is_chosen].sum())
            gap = upper_bound - value
            if gap <= slack + ROUNDING_MARGIN:
                return Assignment(value, upper_bound, biases, is_chosen, loads=is_chosen.sum(axis=0))
        if slack > slack_for_all_experts:
            raise RunError("exact assignment: no balanced one within the group limits was found")
        # A slack of `gap` is enough to end the search. The gap may be large or infinite, so the growth is limited.
        slack = min(gap + ROUNDING_MARGIN, MAX_SLACK_GROWTH * slack)


def _subgradient_biases(
    scores: Floats, top_k: int, n_groups: int, group_sets: NDArray[np.int64]
) -> tuple[Floats, float]:
    """Return biases `[E]` that nearly balance the loads, and the upper bound of the total score that they prove.

    A subgradient method lowers this dual bound, and its best point is returned.
    """
    tokens, experts = scores.shape
    target_load = tokens * top_k / experts
    group_of_expert = np.arange(experts) * n_groups // experts
    first_step = 0.5 * float(scores.std())
    biases = best_biases = np.zeros(experts)
    lowest_bound = np.inf
    for n in range(1, N_SUBGRADIENT_STEPS + 1):
        biased = scores + biases
        best_by_set = _best_choices(biased, group_sets, n_groups, top_k)
        dual_bound = dual_value(float(best_by_set.total.max(axis=1).sum()), biases, tokens, top_k)
        if dual_bound < lowest_bound:
            best_biases = biases
            lowest_bound = dual_bound

        # Each token takes its best set of groups, and in it every expert that reaches its K-th best score.
        best_set = best_by_set.total.argmax(axis=1)
        is_usable = (group_sets[best_set][:, :, None] == group_of_expert).any(axis=1)  # `[T, E]`
        kth_score = np.take_along_axis(best_by_set.kth_score, best_set[:, None], axis=1)
        loads = (is_usable & (biased >= kth_score)).sum(axis=0)
        step = first_step / n**0.7
        biases = biases + step * (target_load - loads) / target_load
    return best_biases, lowest_bound


def _candidate_experts(
    biased: Floats, best_by_set: Choices, group_sets: NDArray[np.int64], n_groups: int, slack: float
) -> NDArray[np.bool_]:
    """Return the experts `[T, E]` with which a token stays within `slack` of its best total, in some set of groups."""
    n_experts = biased.shape[1]
    group_of_expert = np.arange(n_experts) // (n_experts // n_groups)
    lowest_allowed_total = best_by_set.total.max(axis=1, keepdims=True) - slack
    is_candidate = np.zeros(biased.shape, np.bool_)
    for index, group_set in enumerate(group_sets):
        is_in_set = np.isin(group_of_expert, group_set)
        # An expert among the best K changes nothing. Any other one replaces the K-th best, which lowers the total.
        change = np.minimum(0.0, biased[:, is_in_set] - best_by_set.kth_score[:, index, None])
        is_candidate[:, is_in_set] |= best_by_set.total[:, index, None] + change >= lowest_allowed_total
    return is_candidate


def _solve_integer_program(
    scores: Floats, top_k: int, n_groups: int, groups_per_token: int, allowed: NDArray[np.bool_]
) -> NDArray[np.bool_] | None:
    """Return the best balanced assignment `[T, E]` among the allowed choices, or None if there is none."""
    from scipy import sparse
    from scipy.optimize import Bounds, LinearConstraint, milp

    # Number the binary variables: first an x for each allowed (token, expert), then a y for each (token, group).
    tokens, experts = scores.shape
    token, expert = np.nonzero(allowed)
    group = expert * n_groups // experts
    pairs, pair_of_x = np.unique(np.c_[token, group], axis=0, return_inverse=True)
    x = np.arange(len(token))
    y = len(x) + np.arange(len(pairs))

    def sums(variables: NDArray[np.int64], by: NDArray[np.int64], n_rows: int) -> Any:
        """Return the matrix whose row r adds up the `variables` for which `by` is r."""
        return sparse.csr_array((np.ones(len(by)), (by, variables)), (n_rows, len(x) + len(y)))

    least_load, remainder = divmod(tokens * top_k, experts)
    constraints = [
        LinearConstraint(sums(x, token, tokens), lb=top_k, ub=top_k),
        LinearConstraint(sums(x, expert, experts), lb=least_load, ub=least_load + (remainder > 0)),
        # A token may only use an expert if it uses its group.
        LinearConstraint(sums(x, x, len(x)) - sums(y[pair_of_x.ravel()], x, len(x)), lb=-np.inf, ub=0),
        LinearConstraint(sums(y, pairs[:, 0], tokens), lb=-np.inf, ub=groups_per_token),
    ]
    costs = np.r_[-scores[token, expert], np.zeros(len(y))]
    answer = milp(costs, constraints=constraints, bounds=Bounds(0, 1), integrality=1, options={"mip_rel_gap": 0})
    if answer.x is None:
        return None
    chosen = np.zeros(scores.shape, np.bool_)
    chosen[token, expert] = answer.x[x] > 0.5
    return chosen


def _best_choices(biased: Floats, group_sets: NDArray[np.int64], n_groups: int, top_k: int) -> Choices:
    """Return the sum and the minimum of the K best scores, for each token and each set of groups."""
    n_tokens = len(biased)
    descending = -np.sort(-biased.reshape(n_tokens, n_groups, -1), axis=2)
    # A final -inf keeps the merge from running past the end of a group.
    padded = np.pad(descending, ((0, 0), (0, 0), (0, 1)), constant_values=-np.inf)
    totals, kth_scores = np.empty((2, n_tokens, len(group_sets)))
    _write_best_by_merging(padded, group_sets, top_k, totals, kth_scores)
    return Choices(totals, kth_scores)


@njit(cache=True)
def _write_best_by_merging(ranked, group_sets, top_k, totals, kth_scores):  # pragma: no cover - compiled
    """Find each token's K best scores within each set of groups, by merging the groups' sorted scores.

    Args:
        ranked: `[tokens, groups, experts per group + 1]`, each group's scores in descending order, followed by -inf.
        group_sets: `[sets, groups per set]`, group numbers.
        totals, kth_scores: `[tokens, sets]`, the outputs: the sum of the K scores, and the smallest of them.
    """
    # `n_taken` counts the scores that each group has contributed, and so is the index of its next score.
    n_taken = np.zeros(ranked.shape[1], np.int64)
    for token in range(ranked.shape[0]):
        for set_index in range(group_sets.shape[0]):
            n_taken[:] = 0
            total, taken_score = 0.0, 0.0
            for _ in range(top_k):
                # Find the group of this set whose next score is the largest, and take that score.
                best_group = group_sets[set_index, 0]
                for place in range(1, group_sets.shape[1]):
                    group = group_sets[set_index, place]
                    if ranked[token, group, n_taken[group]] > ranked[token, best_group, n_taken[best_group]]:
                        best_group = group
                taken_score = ranked[token, best_group, n_taken[best_group]]
                total += taken_score
                n_taken[best_group] += 1
            totals[token, set_index] = total
            kth_scores[token, set_index] = taken_score
