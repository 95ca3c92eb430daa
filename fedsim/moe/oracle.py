"""The exact balanced assignment: the largest total score with equal loads, and a proof of optimality by duality.

    max sum gamma_ik x_ik,  sum_k x_ik = K,  floor(L) <= sum_i x_ik <= ceil(L),  x in {0, 1},   L = K T / E

First, subgradient steps find a dual point, whose assignment is optimal for its own loads. Then shortest augmenting
paths in the graph of experts make the loads exact. The cost of an edge k -> k' is the smallest loss from moving one
token from k to k'. After each path, the assignment is still optimal for its loads. The potentials of the last paths are
dual prices, and their bound equals the value of the assignment.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import RunError
from fedsim.moe.selection import select
from fedsim.system.kernels import inner_kernel, njit

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


class Assignment(NamedTuple):
    """An optimal assignment and its proof.

    Attributes:
        value: total score of the assignment.
        bound: dual value at `prices`, which is an upper bound for every assignment.
        prices: optimal biases `[E]`, with zero mean.
        chosen: bool `[T, E]`.
        loads: int64 `[E]`.
    """

    value: float
    bound: float
    prices: Floats
    chosen: NDArray[np.bool_]
    loads: Ints


def dual_value(biased_total: float, bias: Floats, tokens: int, top_k: int) -> float:
    """Return the upper bound that a bias proves for the total score of any balanced assignment.

    `biased_total` is the sum of every token's `top_k` largest biased scores. The bound is this sum, minus the smallest
    value of `sum_k load_k * bias_k` over all balanced loads.
    """
    # Balanced loads give each expert `base_load` tokens, and `n_extra` experts one more. The value is smallest if these
    # are the experts with the smallest biases.
    base_load, n_extra = divmod(tokens * top_k, len(bias))
    return float(biased_total - base_load * bias.sum() - np.sort(bias)[:n_extra].sum())


def exact_assignment(scores: NDArray, top_k: int, rounds: int = 200) -> Assignment:
    """Return the assignment of tokens to experts with the largest total score and balanced loads.

    It starts from a nearly balanced assignment. Tokens then move from overloaded to underloaded experts along the
    cheapest chains of experts (paths). This also gives the optimal biases, which prove the result optimal.

    Args:
        scores: `[T, E]`.
        rounds: number of subgradient steps before the search for paths. More steps lead to fewer paths.

    Raises:
        RunError: rounding errors have spoilt the proof. The total score and its upper bound must agree to 1e-9.
    """
    scores64 = np.ascontiguousarray(scores, dtype=np.float64)
    chosen, may_take_extra_token, base_load = _nearly_balanced_start(scores64, top_k, rounds)
    optimal_biases = _balance_by_paths(scores64, chosen, may_take_extra_token, base_load)  # changes `chosen` in place
    optimal_biases -= optimal_biases.mean()
    value = float(scores64[chosen].sum())
    bound = _checked_upper_bound(scores64, optimal_biases, top_k, value)
    return Assignment(value, bound, prices=optimal_biases, chosen=chosen, loads=chosen.sum(axis=0))


def _nearly_balanced_start(
    scores: Floats, top_k: int, n_subgradient_steps: int
) -> tuple[NDArray[np.bool_], NDArray[np.bool_], int]:
    """Return a nearly balanced assignment `[T, E]`, the experts that may take an extra token, and the base load.

    The base load is the mean load, rounded down. The remainder of this division goes to the most popular experts, one
    token each. These experts have the smallest biases.
    """
    n_tokens, n_experts = scores.shape
    bias = _subgradient_biases(scores, top_k, n_subgradient_steps)
    chosen = np.zeros(scores.shape, np.bool_)
    np.put_along_axis(chosen, select(scores, bias, top_k).experts, True, axis=1)

    base_load, n_extra = divmod(n_tokens * top_k, n_experts)
    most_popular_experts = np.argsort(bias, kind="stable")[:n_extra]
    may_take_extra_token = np.zeros(n_experts, np.bool_)
    may_take_extra_token[most_popular_experts] = True
    return chosen, may_take_extra_token, base_load


def _checked_upper_bound(scores: Floats, biases: Floats, top_k: int, value: float) -> float:
    """Return the bound that `biases` give for any balanced total score. Raise a RunError unless `value` reaches it."""
    total_biased_score = select(scores, biases, top_k).biased_score
    bound = dual_value(total_biased_score, biases, len(scores), top_k)
    # With `not ... <=`, a NaN raises the error too.
    if not abs(bound - value) <= 1e-9 * max(1.0, abs(value)):
        raise RunError(f"exact assignment: value {value!r} and bound {bound!r} differ; this is a bug in fedsim")
    return bound


def exact_prices(scores: NDArray, top_k: int) -> Floats:
    """Return the optimal biases `[E]` for a large sample of tokens."""
    # With many tokens, a path takes much less time than a subgradient step, so fewer steps are better.
    return exact_assignment(scores, top_k, rounds=25).prices


def _subgradient_biases(scores: Floats, top_k: int, rounds: int) -> Floats:
    """Return biases `[E]` that nearly balance the loads for the `scores [T, E]`.

    A subgradient method minimises the dual value: the sum of the selected biased scores, minus the target load times
    the sum of the biases. Step n adds `0.5 std(scores) / sqrt(n)` times each expert's relative shortfall of tokens.
    The best point is returned.
    """
    bias = np.zeros(scores.shape[1])
    best_bias = np.zeros(scores.shape[1])
    lowest_value = np.inf
    target_load = len(scores) * top_k / scores.shape[1]
    step = 0.5 * float(scores.std())
    for n in range(1, rounds + 1):
        selected = select(scores, bias, top_k)
        value = selected.biased_score - target_load * bias.sum()
        if value < lowest_value:
            best_bias = bias.copy()
            lowest_value = value
        if (selected.loads == target_load).all():
            break
        # The shortfall is relative to the target load, or to one token if the target is smaller.
        shortfall = target_load - selected.loads
        bias = bias + step / n**0.5 * shortfall / max(target_load, 1.0)
    return best_bias


@inner_kernel
def _write_cheapest_moves(scores, chosen, expert, cost, cheapest_token):  # pragma: no cover - compiled
    """Find the token that loses the least score by moving from `expert` to each other expert.

    `scores` and the assignment `chosen` have the shape `[tokens, experts]`. The loss is written to
    `cost[expert, other]`, and the token to `cheapest_token[expert, other]`. They are inf and -1 if no token can move.
    """
    n_experts = scores.shape[1]
    for other in range(n_experts):
        cost[expert, other] = np.inf
        cheapest_token[expert, other] = -1
    for token in range(scores.shape[0]):
        if chosen[token, expert]:
            for other in range(n_experts):
                loss = scores[token, expert] - scores[token, other]
                if loss < cost[expert, other] and not chosen[token, other]:
                    cost[expert, other] = loss
                    cheapest_token[expert, other] = token


@inner_kernel
def _add_moves_of_token(scores, chosen, token, expert, cost, cheapest_token):  # pragma: no cover - compiled
    """Update the cheapest moves away from an expert that now has this token.

    A move loses the difference of the token's `scores [T, E]`. `cost[expert, other]` is the smallest such loss, and
    `cheapest_token[expert, other]` is the token that has it. Both tables are changed in place.
    """
    for other in range(scores.shape[1]):
        loss = scores[token, expert] - scores[token, other]
        if not chosen[token, other] and loss < cost[expert, other]:
            cost[expert, other] = loss
            cheapest_token[expert, other] = token


@inner_kernel
def _edge_cost(cost, has_permit, start, end):  # pragma: no cover - compiled
    """Return the cost of passing a surplus of one token from `start` to `end`. Infinity means that it is impossible.

    Between two experts, a token moves. There is a second way if the mean load is no whole number, since some experts
    then hold a permit for one extra token. It leads through an additional vertex, the pool of permits.
    """
    pool = len(has_permit)
    if start == pool:
        # Expert `end` gets a surplus by giving its permit to the pool: one of its tokens is then too many.
        return 0.0 if has_permit[end] else np.inf
    if end == pool:
        # Expert `start` gets rid of its surplus by taking a permit from the pool. It can only hold one permit.
        return np.inf if has_permit[start] else 0.0
    return cost[start, end]  # the score that is lost by moving a token between two experts


@inner_kernel
def _relax_edges(cost, has_permit, distance, predecessor):  # pragma: no cover - compiled
    """Make one sweep of Bellman-Ford over all edges. Return whether a distance has become shorter.

    `distance` and `predecessor` are updated in place. `cost` and `has_permit` determine the lengths of the edges.
    """
    has_changed = False
    for start in range(len(distance)):
        if distance[start] == np.inf:
            continue
        for end in range(len(distance)):
            if end == start:
                continue
            through_start = distance[start] + _edge_cost(cost, has_permit, start, end)
            if through_start < distance[end] - 1e-15:  # Smaller gains count as rounding errors.
                distance[end] = through_start
                predecessor[end] = start
                has_changed = True
    return has_changed


@inner_kernel
def _write_shortest_paths(cost, has_permit, sources, distance, predecessor):  # pragma: no cover - compiled
    """Write each node's shortest distance from the sources, and its predecessor or -1 (Bellman-Ford).

    The graph has E + 1 nodes: the E experts, and a pool. If the mean load is no whole number, some experts hold a
    permit for one extra token. A path through the pool passes such a permit from one expert to another.

    Args:
        cost: `[E, E]`, the score that is lost by moving a token between two experts.
        has_permit: bool `[E]`.
        sources: bool `[E + 1]`, the nodes at which paths may start.
        distance, predecessor: the outputs, `[E + 1]` each.
    """
    for node in range(len(distance)):
        distance[node] = 0.0 if sources[node] else np.inf
        predecessor[node] = -1
    # Without negative cycles, one sweep for each expert suffices. Rounding errors can cause such cycles, so the loop
    # gives up after about twice as many.
    for _ in range(2 * len(has_permit) + 1):
        if not _relax_edges(cost, has_permit, distance, predecessor):
            break


@inner_kernel
def _nearest_underloaded(excess, distance):  # pragma: no cover - compiled
    """Return the expert with the smallest distance among those whose excess of tokens is negative."""
    nearest = -1
    least = np.inf
    for k in range(len(excess)):
        if excess[k] < 0 and distance[k] < least:
            nearest = k
            least = distance[k]
    return nearest


@inner_kernel
def _path_to(end, predecessor):  # pragma: no cover - compiled
    """Return the shortest path to `end` as rows (from, to), last edge first. Its start has the predecessor -1."""
    path = np.empty((2 * len(predecessor), 2), np.int64)
    length = 0
    node = end
    while predecessor[node] >= 0:
        path[length, 0] = predecessor[node]
        path[length, 1] = node
        node = predecessor[node]
        length += 1
    return path[:length]


@njit(cache=True)
def _balance_by_paths(scores, chosen, has_permit, base_load):  # pragma: no cover - compiled
    """Move tokens between experts until the loads are balanced. Return the optimal biases `[experts]`.

    An expert's target load is `base_load`. If the mean load is no whole number, some experts hold a permit for one more
    token. Each iteration passes a surplus of one token along the cheapest path from an overloaded to an underloaded
    expert. A step of this path either moves a token, or hands a permit to the expert that has the surplus.

    Args:
        scores: `[tokens, experts]`.
        chosen: the assignment, bool `[tokens, experts]`. It is changed in place.
        has_permit: bool `[experts]`. It is changed in place too.
    """
    experts = scores.shape[1]
    # Of all tokens that can move from expert a to b, `cheapest_token[a, b]` loses the least score: `cost[a, b]`.
    cost = np.full((experts, experts), np.inf)
    cheapest_token = np.full((experts, experts), -1)
    for k in range(experts):
        _write_cheapest_moves(scores, chosen, k, cost, cheapest_token)
    loads = chosen.sum(axis=0)
    excess = np.empty(experts, np.int64)
    # The graph has a node for each expert. One more node, the pool, is the stopover of a permit between two experts.
    distance = np.empty(experts + 1)
    predecessor = np.empty(experts + 1, np.int64)
    is_overloaded = np.zeros(experts + 1, np.bool_)
    while True:
        for k in range(experts):
            excess[k] = loads[k] - base_load - has_permit[k]
            is_overloaded[k] = excess[k] > 0
        if not is_overloaded.any():
            break
        # Find the cheapest paths that start at an overloaded expert.
        _write_shortest_paths(cost, has_permit, is_overloaded, distance, predecessor)
        path = _path_to(_nearest_underloaded(excess, distance), predecessor)
        moves = _move_along(path, chosen, has_permit, loads, cheapest_token)
        _update_cheapest_moves(scores, chosen, moves, cost, cheapest_token)

    # An expert's bias is the cost of the cheapest path that ends there, wherever it starts. Costs can be negative.
    # One path to b is that to a plus the step from a to b, so `bias[b] <= bias[a] + cost[a, b]`.
    # No token can therefore raise its `score + bias` by moving from a to b, which proves the assignment optimal.
    start_anywhere = np.ones(experts + 1, np.bool_)
    _write_shortest_paths(cost, has_permit, start_anywhere, distance, predecessor)
    return distance[:experts].copy()


@inner_kernel
def _move_along(path, chosen, has_permit, loads, cheapest_token):  # pragma: no cover - compiled
    """Pass a surplus of one token along a path. Return the moves of tokens as rows (token, old and new expert).

    On an edge from expert a to b, the token `cheapest_token[a, b]` moves. No token moves on an edge to or from the last
    node, the pool of permits. Instead, an expert takes or returns a permit to hold one extra token.

    The assignment `chosen`, the `loads` and `has_permit` are updated in place.
    """
    pool = len(has_permit)
    moves = np.empty((len(path), 3), np.int64)
    n_moves = 0
    for edge in range(len(path)):
        start, end = path[edge]
        if end == pool:
            has_permit[start] = True  # The expert loses its surplus, because it may now keep the extra token.
        elif start == pool:
            has_permit[end] = False  # The expert gets the surplus, because it may now hold one token less.
        else:
            mover = cheapest_token[start, end]
            chosen[mover, start] = False
            chosen[mover, end] = True
            loads[start] -= 1
            loads[end] += 1
            moves[n_moves, 0] = mover
            moves[n_moves, 1] = start
            moves[n_moves, 2] = end
            n_moves += 1
    return moves[:n_moves]


@inner_kernel
def _update_cheapest_moves(scores, chosen, transfers, cost, cheapest_token):  # pragma: no cover - compiled
    """Update the tables of the cheapest possible moves after some tokens have changed their expert.

    Args:
        scores, chosen: `[tokens, experts]`, the scores and the new assignment.
        transfers: the changes that were made, as rows (token, old expert, new expert).
        cost: at `[a, b]`, the least score that would be lost by moving a token from expert a to b.
        cheapest_token: at `[a, b]`, that token.
    """
    n_experts = scores.shape[1]
    # An expert is stale if its row of the tables may name an impossible move. Stale rows are recomputed at the end.
    is_stale = np.zeros(n_experts, np.bool_)
    for index in range(len(transfers)):
        token, old_expert, new_expert = transfers[index]
        is_stale[old_expert] = True  # It no longer has the token.
        # Update the rows of all experts that now hold the token: `new_expert`, and the token's other experts.
        for holder in range(n_experts):
            if not chosen[token, holder] or is_stale[holder]:
                continue
            if cheapest_token[holder, new_expert] == token:
                # This row names a move that has become impossible, because a token cannot use `new_expert` twice.
                is_stale[holder] = True
            else:
                # This row only lacks the token's new moves. For `new_expert`, all moves of the token are new. For the
                # other holders, only that to `old_expert` is.
                _add_moves_of_token(scores, chosen, token, holder, cost, cheapest_token)
    for expert in range(n_experts):
        if is_stale[expert]:
            _write_cheapest_moves(scores, chosen, expert, cost, cheapest_token)
