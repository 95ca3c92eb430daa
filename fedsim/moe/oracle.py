"""The exact balanced assignment: the largest total score with equal loads, and a proof of optimality by duality.

    max sum gamma_ik x_ik,  sum_k x_ik = K,  floor(L) <= sum_i x_ik <= ceil(L),  x in {0, 1},   L = K T / E

First, subgradient steps find a dual point, whose assignment is optimal for its own loads. Then shortest augmenting
paths in the graph of experts make the loads exact. The cost of an edge k -> k' is the smallest loss from moving one
token from k to k'. After each path, the assignment is still optimal for its loads. The potentials of the last paths are
dual prices, and their bound equals the value of the assignment.

If L is no whole number, some experts hold a *permit* for one token more than floor(L). The graph has one more vertex,
the *pool*, through which a path hands a permit from one expert to another.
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
    scores = np.ascontiguousarray(scores, dtype=np.float64)
    n_tokens, n_experts = scores.shape
    bias = _subgradient_biases(scores, top_k, rounds)
    chosen = np.zeros(scores.shape, np.bool_)
    np.put_along_axis(chosen, select(scores, bias, top_k).experts, True, axis=1)

    # The permits start with the most popular experts, which have the smallest biases.
    base_load, n_permits = divmod(n_tokens * top_k, n_experts)
    has_permit = np.zeros(n_experts, np.bool_)
    has_permit[np.argsort(bias, kind="stable")[:n_permits]] = True
    prices = _balance_by_paths(scores, chosen, has_permit, chosen.sum(axis=0) - base_load - has_permit)
    prices -= prices.mean()

    value = float(scores[chosen].sum())
    bound = dual_value(select(scores, prices, top_k).biased_score, prices, n_tokens, top_k)
    # With `not ... <=`, a NaN raises the error too.
    if not abs(bound - value) <= 1e-9 * max(1.0, abs(value)):
        raise RunError(f"exact assignment: value {value!r} and bound {bound!r} differ; this is a bug in fedsim")
    return Assignment(value, bound, prices, chosen, loads=chosen.sum(axis=0))


def exact_prices(scores: NDArray, top_k: int) -> Floats:
    """Return the optimal biases `[E]` for a large sample of tokens."""
    # With many tokens, a path takes much less time than a subgradient step, so fewer steps are better.
    return exact_assignment(scores, top_k, rounds=25).prices


def dual_value(biased_total: float, bias: Floats, tokens: int, top_k: int) -> float:
    """Return the upper bound that a bias proves for the total score of any balanced assignment.

    `biased_total` is the sum of every token's `top_k` largest biased scores. The bound is this sum, minus the smallest
    value of `sum_k load_k * bias_k` over all balanced loads.
    """
    # Balanced loads give each expert `base_load` tokens, and `n_extra` experts one more. The value is smallest if these
    # are the experts with the smallest biases.
    base_load, n_extra = divmod(tokens * top_k, len(bias))
    return float(biased_total - base_load * bias.sum() - np.sort(bias)[:n_extra].sum())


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


@njit(cache=True)
def _balance_by_paths(scores, chosen, has_permit, excess):  # pragma: no cover - compiled
    """Change `chosen [T, E]` and `has_permit [E]` until the loads are balanced. Return the optimal biases `[E]`.

    `excess [E]` has each expert's load minus its target, which a permit raises by one. Each iteration passes a surplus
    of one token along the cheapest path from an overloaded to an underloaded expert.
    """
    experts = scores.shape[1]
    pool = experts
    # Of all tokens that can move from expert a to b, `cheapest_token[a, b]` loses the least score: `cost[a, b]`.
    cost = np.empty((experts, experts))
    cheapest_token = np.empty((experts, experts), np.int64)
    for k in range(experts):
        _find_cheapest_moves(scores, chosen, k, cost, cheapest_token)
    is_source = np.zeros(experts + 1, np.bool_)
    moves = np.empty((experts + 1, 3), np.int64)
    while True:
        for k in range(experts):
            is_source[k] = excess[k] > 0
        if not is_source.any():
            break

        # Find the underloaded expert that is nearest to an overloaded one.
        distance, predecessor = _shortest_paths(cost, has_permit, is_source)
        end = -1
        least = np.inf
        for k in range(experts):
            if excess[k] < 0 and distance[k] < least:
                end = k
                least = distance[k]

        # Follow the path backwards, and list the tokens that move as rows (token, old expert, new expert).
        excess[end] += 1
        n_moves = 0
        while predecessor[end] >= 0:
            start = predecessor[end]
            if end == pool:
                has_permit[start] = True  # The expert loses its surplus, because it may now keep the extra token.
            elif start == pool:
                has_permit[end] = False  # The expert gets the surplus, because it may now hold one token less.
            else:
                token = cheapest_token[start, end]
                chosen[token, start] = False
                chosen[token, end] = True
                # To assign the row at once would take seconds to compile.
                moves[n_moves, 0], moves[n_moves, 1], moves[n_moves, 2] = token, start, end
                n_moves += 1
            end = start
        excess[end] -= 1
        _update_cheapest_moves(scores, chosen, moves[:n_moves], cost, cheapest_token)

    # An expert's bias is the cost of the cheapest path that ends there, wherever it starts. Costs can be negative.
    # One path to b is that to a plus the step from a to b, so `bias[b] <= bias[a] + cost[a, b]`.
    # No token can therefore raise its `score + bias` by moving from a to b, which proves the assignment optimal.
    is_source[:] = True
    distance, _ = _shortest_paths(cost, has_permit, is_source)
    return distance[:experts].copy()


@inner_kernel
def _shortest_paths(cost, has_permit, is_source):  # pragma: no cover - compiled
    """Return each vertex's distance from the sources, and its predecessor or -1 (Bellman-Ford). The pool comes last."""
    n_vertices = len(is_source)
    distance = np.empty(n_vertices)
    predecessor = np.empty(n_vertices, np.int64)
    for vertex in range(n_vertices):
        distance[vertex] = 0.0 if is_source[vertex] else np.inf
        predecessor[vertex] = -1
    # Without negative cycles, one sweep for each expert suffices. Rounding errors can cause such cycles, so the loop
    # gives up after about twice as many.
    for _ in range(2 * n_vertices - 1):
        has_changed = False
        for start in range(n_vertices):
            if distance[start] == np.inf:
                continue
            for end in range(n_vertices):
                if end == start:
                    continue
                through_start = distance[start] + _edge_cost(cost, has_permit, start, end)
                if through_start < distance[end] - 1e-15:  # Smaller gains count as rounding errors.
                    distance[end] = through_start
                    predecessor[end] = start
                    has_changed = True
        if not has_changed:
            break
    return distance, predecessor


@inner_kernel
def _edge_cost(cost, has_permit, start, end):  # pragma: no cover - compiled
    """Return the cost of passing a surplus of one token from `start` to `end`. Infinity means that it is impossible."""
    pool = len(has_permit)
    if start == pool:
        # Expert `end` gets a surplus by giving its permit to the pool: one of its tokens is then too many.
        return 0.0 if has_permit[end] else np.inf
    if end == pool:
        # Expert `start` gets rid of its surplus by taking a permit from the pool. It can only hold one permit.
        return np.inf if has_permit[start] else 0.0
    return cost[start, end]


@inner_kernel
def _update_cheapest_moves(scores, chosen, moves, cost, cheapest_token):  # pragma: no cover - compiled
    """Update the tables of the cheapest moves after the `moves`, which are rows (token, old expert, new expert)."""
    n_experts = scores.shape[1]
    # An expert is stale if its row of the tables may name an impossible move. Stale rows are recomputed at the end.
    is_stale = np.zeros(n_experts, np.bool_)
    for index in range(len(moves)):
        token, old_expert, new_expert = moves[index]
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
            _find_cheapest_moves(scores, chosen, expert, cost, cheapest_token)


@inner_kernel
def _find_cheapest_moves(scores, chosen, expert, cost, cheapest_token):  # pragma: no cover - compiled
    """Fill an expert's row of both tables from all its tokens. The entries are inf and -1 if no token can move."""
    for other in range(scores.shape[1]):
        cost[expert, other] = np.inf
        cheapest_token[expert, other] = -1
    for token in range(scores.shape[0]):
        if chosen[token, expert]:
            _add_moves_of_token(scores, chosen, token, expert, cost, cheapest_token)


@njit(inline="always")
def _add_moves_of_token(scores, chosen, token, expert, cost, cheapest_token):  # pragma: no cover - compiled
    """Enter the moves of one of an expert's tokens into the expert's row of both tables, where they are cheaper."""
    for other in range(scores.shape[1]):
        loss = scores[token, expert] - scores[token, other]
        if loss < cost[expert, other] and not chosen[token, other]:
            cost[expert, other] = loss
            cheapest_token[expert, other] = token
