"""Selection of experts by the K largest biased scores. One compiled pass also computes the loads and both sums.

If scores are equal, the expert with the lower number is selected. Scores and biases are compared in float64.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.system.kernels import njit

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


class Selected(NamedTuple):
    """Selected experts of T tokens.

    Attributes:
        experts: int64 `[T, K]`, in descending order of the biased scores.
        loads: number of tokens for each expert, int64 `[E]`.
        score: sum of the selected unbiased scores.
        biased: sum of the selected biased scores, `sum_i (sum of the K largest)`.
    """

    experts: Ints
    loads: Ints
    score: float
    biased: float


def select(
    scores: NDArray, bias: Floats, top_k: int, groups: int = 1, limited: int = 1, multiply: bool = False
) -> Selected:
    """Return the K experts of every token with the largest `scores + bias`.

    Args:
        scores: `[T, E]`, float32 or float64.
        bias: `[E]`.
        groups: number of groups of equal size into which the experts are divided.
        limited: number of groups from which a token can select its experts: those whose two best biased scores have the
            largest sum (DeepSeek-V3).
        multiply: select by `scores * (1 + bias)` instead (the multiplicative variant of Wang et al.).
    """
    experts = np.empty((len(scores), top_k), np.int64)
    loads = np.zeros(scores.shape[1], np.int64)
    work = np.ascontiguousarray(scores)
    if groups > limited:
        score, biased = _select_in_groups(work, bias, groups, limited, multiply, experts, loads)
    else:
        score, biased = _select_from_all(work, bias, multiply, experts, loads)
    return Selected(experts, loads, float(score), float(biased))


def refuse_impossible(experts: int, top_k: int, groups: int = 1, limited: int = 1) -> None:
    """Raise an error for a selection that is impossible.

    Raises:
        InputError: the message names the numbers that do not fit.
    """
    if top_k > experts:
        raise InputError(f"moe_top_k: got {top_k}. Use at most moe_num_experts = {experts}")
    if experts % groups:
        raise InputError(f"num_expert_groups: got {groups}, which does not divide moe_num_experts = {experts}")
    if limited > groups:
        raise InputError(f"num_limited_groups: got {limited}. Use at most num_expert_groups = {groups}")
    if limited * (experts // groups) < top_k:
        raise InputError(
            f"num_limited_groups: {limited} groups of {experts // groups} experts have fewer experts "
            f"than moe_top_k = {top_k}"
        )


@njit(inline="always")
def _insert(value, expert, best, chosen, count, top_k):  # pragma: no cover - compiled
    """Insert (value, expert) into the `count` best, in descending order. Equal values keep their order."""
    place = min(count, top_k - 1)
    while place > 0 and best[place - 1] < value:
        best[place] = best[place - 1]
        chosen[place] = chosen[place - 1]
        place -= 1
    best[place] = value
    chosen[place] = expert


@njit(inline="always")
def _write_biased(scores, token, bias, multiply, row):  # pragma: no cover - compiled
    """Write the biased scores of one token to `row [E]`."""
    for e in range(scores.shape[1]):
        if multiply:
            row[e] = scores[token, e] * (1.0 + bias[e])
        else:
            row[e] = scores[token, e] + bias[e]


@njit(inline="always")
def _write_top_k(row, best, chosen):  # pragma: no cover - compiled
    """Write the K largest values of the row to `best [K]` in descending order, and their places to `chosen [K]`."""
    top_k = len(best)
    for e in range(top_k):
        _insert(row[e], e, best, chosen, e, top_k)
    least = best[top_k - 1]
    for e in range(top_k, len(row)):
        if row[e] > least:
            _insert(row[e], e, best, chosen, top_k, top_k)
            least = best[top_k - 1]


@njit(cache=True)
def _select_from_all(scores, bias, multiply, experts, loads):  # pragma: no cover - compiled
    """Write the K best experts of each token and count their loads. Return their total score, also with biases."""
    score = 0.0
    biased = 0.0
    best = np.empty(experts.shape[1])
    row = np.empty(scores.shape[1])
    for token in range(len(scores)):
        chosen = experts[token]
        _write_biased(scores, token, bias, multiply, row)
        _write_top_k(row, best, chosen)
        for slot in range(len(best)):
            loads[chosen[slot]] += 1
            score += scores[token, chosen[slot]]
            biased += best[slot]
    return score, biased


@njit(inline="always")
def _write_best_groups(row, width, group_scores, best_groups):  # pragma: no cover - compiled
    """Write the best groups of `width` experts, and their scores: the sum of their two largest values in the row."""
    n_wanted = len(best_groups)
    for group in range(len(row) // width):
        largest = second_largest = -np.inf
        for e in range(group * width, (group + 1) * width):
            if row[e] > largest:
                largest, second_largest = row[e], largest
            elif row[e] > second_largest:
                second_largest = row[e]
        total = largest + second_largest if width > 1 else largest
        if group < n_wanted or total > group_scores[n_wanted - 1]:
            # Insert this group into the ranking, of which `min(group, n_wanted)` places are filled so far.
            _insert(total, group, group_scores, best_groups, min(group, n_wanted), n_wanted)


@njit(inline="always")
def _write_top_k_of_groups(row, width, groups, best, chosen):  # pragma: no cover - compiled
    """Write the K largest values in these groups of `width` experts to `best [K]`, and their places to `chosen`."""
    top_k = len(best)
    n_chosen = 0
    for group in np.sort(groups):  # of equal values, the expert with the lower number wins
        for e in range(group * width, (group + 1) * width):
            if n_chosen < top_k or row[e] > best[top_k - 1]:
                _insert(row[e], e, best, chosen, n_chosen, top_k)
                n_chosen = min(n_chosen + 1, top_k)


@njit(cache=True)
def _select_in_groups(scores, bias, groups, limited, multiply, experts, loads):  # pragma: no cover - compiled
    """Write each token's K best experts in its `limited` best groups to `experts`, and count their `loads`.

    Return the sum of the selected scores, without and with biases. The `_write_*` functions fill their last arguments,
    which are buffers that all tokens reuse.
    """
    total_score = 0.0
    total_biased = 0.0
    group_size = scores.shape[1] // groups
    top_values = np.empty(experts.shape[1])
    biased_row = np.empty(scores.shape[1])
    group_scores = np.empty(limited)
    open_groups = np.empty(limited, np.int64)
    for token in range(len(scores)):
        chosen = experts[token]
        _write_biased(scores, token, bias, multiply, biased_row)
        _write_best_groups(biased_row, group_size, group_scores, open_groups)
        _write_top_k_of_groups(biased_row, group_size, open_groups, top_values, chosen)
        for slot in range(len(top_values)):
            loads[chosen[slot]] += 1
            total_score += scores[token, chosen[slot]]
            total_biased += top_values[slot]
    return total_score, total_biased


def kept(experts: Ints, scores: NDArray, capacity: int, policy: str) -> NDArray[np.bool_]:
    """Return the selected slots `[T, K]` that are kept if every expert accepts `capacity` tokens.

    Args:
        policy: `probs` keeps the highest scores (for equal scores, the earlier token). `position` keeps the first
            tokens.
    """
    tokens, top_k = experts.shape
    expert_of_slot = experts.ravel()
    if policy == "probs":
        priority = np.take_along_axis(scores, experts, axis=1).ravel()
    else:
        priority = np.zeros(len(expert_of_slot))
    # Sort the slots by expert, then by falling priority, then by position.
    # `rank` is a slot's place in the queue of its expert.
    order = np.lexsort((np.arange(len(expert_of_slot)), -priority, expert_of_slot))
    starts = np.searchsorted(expert_of_slot[order], np.arange(scores.shape[1]))
    rank = np.arange(len(expert_of_slot)) - starts[expert_of_slot[order]]
    fits = np.empty(len(expert_of_slot), bool)
    fits[order] = rank < capacity
    return fits.reshape(tokens, top_k)
