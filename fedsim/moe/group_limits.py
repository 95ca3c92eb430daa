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
    group_sets = _group_sets(groups, limited)
    scores64 = np.ascontiguousarray(scores, dtype=np.float64)
    # These biases nearly balance the loads, and give an upper bound of the total score.
    biases, upper_bound = _subgradient_biases(scores64, top_k, groups, group_sets)
    is_chosen = _search_with_growing_slack(scores64, biases, upper_bound, top_k, groups, group_sets)
    return Assignment(float(scores64[is_chosen].sum()), upper_bound, biases, is_chosen, loads=is_chosen.sum(axis=0))


def _search_with_growing_slack(
    scores: Floats, biases: Floats, upper_bound: float, top_k: int, n_groups: int, group_sets: NDArray[np.int64]
) -> NDArray[np.bool_]:
    """Return the best balanced assignment `[T, E]`, by solving integer programs over more and more candidates.

    An expert is a candidate for a token if using it costs the token at most `slack` of its best total of
    `scores + biases`. If a token uses any other expert, the assignment's score is more than `slack` below
    `upper_bound`, the bound that the `biases` prove. So the best assignment among the candidates is the best of all if
    it is within `slack` of that bound.

    Each row of `group_sets` lists groups of experts that a token may use together.
    """
    groups_per_token = group_sets.shape[1]
    best_by_set = _best_choices(scores + biases, group_sets, n_groups, top_k)
    slack = FIRST_RELATIVE_SLACK * float(scores.std())
    while True:
        is_candidate = _candidate_experts(scores + biases, best_by_set, group_sets, n_groups, slack)
        is_chosen = _solve_integer_program(scores, top_k, n_groups, groups_per_token, is_candidate)
        if is_chosen is None:  # The candidates allow no balanced assignment.
            gap = np.inf
        else:
            gap = upper_bound - float(scores[is_chosen].sum())
            if gap <= slack + ROUNDING_MARGIN:
                return is_chosen
        if slack > _slack_for_all_experts(scores, top_k):
            raise RunError("exact assignment: no balanced one within the group limits was found")
        # A slack of `gap` is enough to end the search. The gap may be large or infinite, so the growth is limited.
        slack = min(gap + ROUNDING_MARGIN, MAX_SLACK_GROWTH * slack)


def _slack_for_all_experts(scores: Floats, top_k: int) -> float:
    """Return how much two totals of `top_k` biased scores can differ. With this slack, every expert is a candidate.

    This assumes that the biases vary no more than the scores.
    """
    range_of_biased_scores = 2 * np.ptp(scores)  # once for the scores, and once for the biases
    return range_of_biased_scores * top_k


def _group_sets(groups: int, limited: int) -> NDArray[np.int64]:
    """Return all ways to select `limited` of the groups, `[sets, limited]`, unless there are too many."""
    if comb(groups, limited) > MAX_GROUP_SETS:
        raise InputError(
            f"oracle: there are {comb(groups, limited)} ways to select {limited} of {groups} groups, "
            f"and the limit is {MAX_GROUP_SETS}. Use oracle: none"
        )
    return np.array(list(combinations(range(groups), limited)))


def _subgradient_biases(
    scores: Floats, top_k: int, n_groups: int, group_sets: NDArray[np.int64]
) -> tuple[Floats, float]:
    """Return biases `[E]` that nearly balance the loads, and the upper bound of the total score that they prove.

    A subgradient method lowers this dual bound, and its best point is returned. Step n has the size `0.5 std(scores) /
    n^0.7`. `scores` is `[tokens, experts]`. Each row of `group_sets` lists groups that a token may use together.
    """
    tokens, experts = scores.shape
    target_load = tokens * top_k / experts
    first_step = 0.5 * float(scores.std())
    biases = best_biases = np.zeros(experts)
    lowest_bound = np.inf
    for n in range(1, N_SUBGRADIENT_STEPS + 1):
        biased = scores + biases
        best_by_set = _best_choices(biased, group_sets, n_groups, top_k)
        # Each token takes the set of groups in which its top K biased scores have the largest sum.
        biased_total = float(best_by_set.total.max(axis=1).sum())
        dual_bound = dual_value(biased_total, biases, tokens, top_k)
        if dual_bound < lowest_bound:
            best_biases = biases
            lowest_bound = dual_bound
        loads = _loads_of_best_choices(biased, best_by_set, group_sets, n_groups)
        step = first_step / n**0.7
        biases = biases + step * (target_load - loads) / target_load
    return best_biases, lowest_bound


def _loads_of_best_choices(
    biased: Floats, choices: Choices, group_sets: NDArray[np.int64], groups: int
) -> NDArray[np.int64]:
    """Return the loads `[E]` if every token takes its best experts within its best set of groups."""
    experts = biased.shape[1]
    group_of_expert = np.arange(experts) * groups // experts
    best_set = choices.total.argmax(axis=1)
    groups_of_token = group_sets[best_set]  # `[T, groups per token]`
    is_in_group = groups_of_token[:, :, None] == group_of_expert  # `[T, groups per token, E]`
    is_usable = is_in_group.any(axis=1)  # `[T, E]`
    # A token takes every usable expert that reaches its K-th best score.
    kth_best_score = np.take_along_axis(choices.kth_score, best_set[:, None], axis=1)
    return (is_usable & (biased >= kth_best_score)).sum(axis=0)


def _candidate_experts(
    biased_scores: Floats, best_by_set: Choices, group_sets: NDArray[np.int64], n_groups: int, slack: float
) -> NDArray[np.bool_]:
    """Return which experts `[T, E]` a token can use while its total stays within `slack` of its best total.

    A total is the sum of the biased scores of a token's K experts. Each row of `group_sets` lists groups of experts
    that a token may use together. `best_by_set` describes each token's best K experts within each such set.
    """
    n_experts = biased_scores.shape[1]
    group_of_expert = np.arange(n_experts) // (n_experts // n_groups)
    lowest_allowed_total = best_by_set.total.max(axis=1, keepdims=True) - slack  # `[T, 1]`
    is_candidate = np.zeros(biased_scores.shape, np.bool_)
    # An expert is a candidate if the token reaches the allowed total with it in at least one set of groups.
    for set_index, group_set in enumerate(group_sets):
        is_in_set = np.isin(group_of_expert, group_set)  # `[E]`
        totals = _totals_with_each_expert(
            biased_scores[:, is_in_set],
            top_k_total=best_by_set.total[:, set_index],
            kth_score=best_by_set.kth_score[:, set_index],
        )
        is_candidate[:, is_in_set] |= totals >= lowest_allowed_total
    return is_candidate


def _totals_with_each_expert(scores: Floats, top_k_total: Floats, kth_score: Floats) -> Floats:
    """Return for each token and expert the largest sum of K `scores [T, experts]` that includes this expert's score.

    `top_k_total [T]` is the sum of a token's K best scores, and `kth_score [T]` is the smallest of them. For K = 2, the
    scores `[5, 3, 2]` give `[8, 8, 7]`.
    """
    # An expert among the best K changes nothing. Any other one replaces the K-th best, which lowers the sum.
    change = np.minimum(0.0, scores - kth_score[:, None])
    return top_k_total[:, None] + change


class _Variables:
    """The variables of the integer program, which are 0 or 1, and the matrices of its constraints.

    The first `n_uses` variables say whether a token uses an expert. The other `n_pairs` variables say whether a token
    uses a group. Each matrix has a column for each variable.
    """

    def __init__(self, allowed: NDArray[np.bool_], groups: int) -> None:
        """Number the variables, leaving out those that `allowed [T, E]` forbids.

        A "use" is an allowed (token, expert). A "pair" is a (token, group) with at least one use.
        """
        self._n_tokens, self._n_experts = allowed.shape
        # `token`, `expert` and `group` have one entry for each use.
        self.token, self.expert = np.nonzero(allowed)
        group = self.expert * groups // self._n_experts
        token_and_group = np.c_[self.token, group]  # `[uses, 2]`; uses in the same group of a token have equal rows
        pairs, pair_of_use = np.unique(token_and_group, axis=0, return_inverse=True)
        self.n_uses = len(self.token)
        self.n_pairs = len(pairs)
        self._token_of_pair = pairs[:, 0]
        self._pair_of_use = pair_of_use.ravel()

    def experts_per_token(self) -> Any:
        """Return the matrix whose row t counts the experts of token t."""
        return self._ones_at(self.token, np.arange(self.n_uses), n_rows=self._n_tokens)

    def tokens_per_expert(self) -> Any:
        """Return the matrix whose row e counts the tokens of expert e."""
        return self._ones_at(self.expert, np.arange(self.n_uses), n_rows=self._n_experts)

    def groups_per_token(self) -> Any:
        """Return the matrix whose row t counts the groups of token t."""
        group_variables = self.n_uses + np.arange(self.n_pairs)
        return self._ones_at(self._token_of_pair, group_variables, n_rows=self._n_tokens)

    def expert_minus_its_group(self) -> Any:
        """Return the matrix with a row `x[token, expert] - y[token, group of the expert]` for each allowed expert.

        x is 1 if the token uses the expert, and y is 1 if it uses the group.
        """
        rows = expert_variables = np.arange(self.n_uses)
        group_variables = self.n_uses + self._pair_of_use
        x = self._ones_at(rows, expert_variables, n_rows=self.n_uses)
        y = self._ones_at(rows, group_variables, n_rows=self.n_uses)
        return x - y

    def _ones_at(self, rows: NDArray[np.int64], variables: NDArray[np.int64], n_rows: int) -> Any:
        """Return a sparse matrix with a column for each variable, and ones in these places."""
        from scipy import sparse

        return sparse.csr_array((np.ones(len(rows)), (rows, variables)), (n_rows, self.n_uses + self.n_pairs))


def _solve_integer_program(
    scores: Floats, top_k: int, n_groups: int, groups_per_token: int, allowed: NDArray[np.bool_]
) -> NDArray[np.bool_] | None:
    """Return the best balanced assignment `[T, E]` among the allowed choices, or None if there is none."""
    from scipy.optimize import Bounds, LinearConstraint, milp

    tokens, experts = scores.shape
    least_load, remainder = divmod(tokens * top_k, experts)
    largest_load = least_load + (remainder > 0)
    # The first `n_uses` variables say whether a token uses an expert, and the other `n_pairs` whether it uses a group.
    variables = _Variables(allowed, n_groups)
    constraints = [
        LinearConstraint(variables.experts_per_token(), lb=top_k, ub=top_k),
        LinearConstraint(variables.tokens_per_expert(), lb=least_load, ub=largest_load),
        # A token may only use an expert if it uses its group.
        LinearConstraint(variables.expert_minus_its_group(), lb=-np.inf, ub=0),
        LinearConstraint(variables.groups_per_token(), lb=-np.inf, ub=groups_per_token),
    ]
    # `milp` minimises, so an expert costs minus its score. A group costs nothing.
    costs = np.r_[-scores[variables.token, variables.expert], np.zeros(variables.n_pairs)]
    answer = milp(costs, constraints=constraints, bounds=Bounds(0, 1), integrality=1, options={"mip_rel_gap": 0})
    if answer.x is None:
        return None
    chosen = np.zeros(scores.shape, np.bool_)
    chosen[variables.token, variables.expert] = answer.x[: variables.n_uses] > 0.5
    return chosen


def _best_choices(biased_scores: Floats, group_sets: NDArray[np.int64], n_groups: int, top_k: int) -> Choices:
    """For each token and each set of groups, find the k best scores. Return their sum and their minimum.

    `biased_scores` is `[tokens, experts]`, and the experts form groups of equal size. Each row of `group_sets` lists
    groups that a token may use together. Both results are `[tokens, sets]`.
    """
    n_tokens = len(biased_scores)
    totals = np.empty((n_tokens, len(group_sets)))
    kth_scores = np.empty((n_tokens, len(group_sets)))
    by_group = biased_scores.reshape(n_tokens, n_groups, -1)  # `[tokens, groups, experts per group]`
    descending = -np.sort(-by_group, axis=2)
    # A final -inf keeps the merge from running past the end of a group.
    padded = np.pad(descending, ((0, 0), (0, 0), (0, 1)), constant_values=-np.inf)
    _write_best_by_merging(padded, group_sets, top_k, totals, kth_scores)
    return Choices(total=totals, kth_score=kth_scores)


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
