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
from fedsim.system.kernels import njit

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


def dual_value(biased: float, bias: Floats, tokens: int, top_k: int) -> float:
    """Return `D(p)`, computed from `sum_i (K largest of gamma + p)`. It is an upper bound of the optimum for every p.

    If E does not divide K T, the loads are floor(L) or ceil(L), and the bound takes this into account.
    """
    low, extra = divmod(tokens * top_k, len(bias))
    return float(biased - low * bias.sum() - np.sort(bias)[:extra].sum())


def exact_assignment(scores: NDArray, top_k: int, rounds: int = 200) -> Assignment:
    """Return the assignment with the largest total score and balanced loads.

    Subgradient steps find biases that nearly balance the loads. Then tokens move from overloaded to underloaded experts
    along the cheapest chains of experts (paths). This also gives the optimal biases, called prices. Their dual value
    bounds every total score, and so proves the result optimal.

    Args:
        scores: `[T, E]`.
        rounds: number of subgradient steps before the search for paths. More steps lead to fewer paths.

    Raises:
        RunError: the bound differs from the value by more than 1e-9, because of rounding errors.
    """
    scores64 = np.ascontiguousarray(scores, dtype=np.float64)
    bias = _subgradient_biases(scores64, top_k, rounds)
    base_load, n_extra = divmod(len(scores64) * top_k, scores64.shape[1])
    chosen = np.zeros(scores64.shape, np.bool_)
    np.put_along_axis(chosen, select(scores64, bias, top_k).experts, True, axis=1)
    # If the load is no whole number, `n_extra` experts get one more token. The most popular ones start with it.
    has_extra_token = np.zeros(scores64.shape[1], np.bool_)
    has_extra_token[np.argsort(bias, kind="stable")[:n_extra]] = True
    prices = _balance_by_paths(scores64, chosen, has_extra_token, base_load)  # changes `chosen` in place
    prices -= prices.mean()
    value = float(scores64[chosen].sum())
    total_with_prices = select(scores64, prices, top_k).biased
    bound = dual_value(total_with_prices, prices, len(scores64), top_k)
    if not abs(bound - value) <= 1e-9 * max(1.0, abs(value)):
        raise RunError(f"exact assignment: value {value!r} and bound {bound!r} differ; this is a bug in fedsim")
    return Assignment(value, bound, prices, chosen, chosen.sum(axis=0))


def exact_prices(scores: NDArray, top_k: int) -> Floats:
    """Return the optimal biases `[E]` for many tokens. A path then takes much less time than a subgradient step."""
    return exact_assignment(scores, top_k, rounds=25).prices


def _subgradient_biases(gamma: Floats, top_k: int, rounds: int) -> Floats:
    """Return biases `[E]` that nearly balance the loads for the scores `gamma [T, E]`.

    A subgradient method minimises the dual value: the sum of the selected biased scores, minus the target load times
    the sum of the biases. Step n has the size `0.5 std(gamma) / sqrt(n)`. The best point is returned.
    """
    bias = np.zeros(gamma.shape[1])
    best_bias = np.zeros(gamma.shape[1])
    lowest_value = np.inf
    target = len(gamma) * top_k / gamma.shape[1]
    step = 0.5 * float(gamma.std())
    for n in range(1, rounds + 1):
        selected = select(gamma, bias, top_k)
        value = selected.biased - target * bias.sum()
        if value < lowest_value:
            best_bias = bias.copy()
            lowest_value = value
        if (selected.loads == target).all():
            break
        bias = bias + step / n**0.5 * (target - selected.loads) / max(target, 1.0)
    return best_bias


@njit(cache=True)
def _write_cheapest_moves(gamma, chosen, k, cost, token):  # pragma: no cover - compiled
    """Write the smallest loss from moving one token from k to each other expert, and the number of that token."""
    experts = gamma.shape[1]
    for other in range(experts):
        cost[k, other] = np.inf
        token[k, other] = -1
    for i in range(gamma.shape[0]):
        if chosen[i, k]:
            for other in range(experts):
                loss = gamma[i, k] - gamma[i, other]
                if loss < cost[k, other] and not chosen[i, other]:
                    cost[k, other] = loss
                    token[k, other] = i


@njit(cache=True)
def _add_moves_of_token(gamma, chosen, i, k, cost, token):  # pragma: no cover - compiled
    """Update the cheapest moves away from expert k, which now has token i.

    Moving a token to another expert loses the difference of its scores `gamma [T, E]`. `cost[k, other]` is the smallest
    such loss, and `token[k, other]` is the token that has it. Both tables are changed in place.
    """
    for other in range(gamma.shape[1]):
        loss = gamma[i, k] - gamma[i, other]
        if not chosen[i, other] and loss < cost[k, other]:
            cost[k, other] = loss
            token[k, other] = i


@njit(cache=True)
def _edge_cost(cost, pooled, start, end):  # pragma: no cover - compiled
    """Return the cost of an edge between two experts, or between an expert and the pool, which is node E.

    If the mean load is no whole number, some experts may take one token more than the rounded-down mean. The pool lends
    these permits, and `pooled` marks the experts that hold one. Such an expert can be reached from the pool, to return
    its permit. Any other one can reach the pool, to borrow a permit. Both are free.
    """
    pool = len(pooled)
    if start == pool:
        return 0.0 if pooled[end] else np.inf
    if end == pool:
        return np.inf if pooled[start] else 0.0
    return cost[start, end]


@njit(cache=True)
def _relax_edges(cost, pooled, distance, before):  # pragma: no cover - compiled
    """Make one sweep of Bellman-Ford over all edges. Return whether a distance has become shorter.

    `distance` and `before`, the predecessor of each node, are updated in place. The nodes are the experts and a pool
    that permits one extra token. `pooled` marks the experts with such a permit, which decides the pool's edges.
    """
    has_changed = False
    for start in range(len(distance)):
        if distance[start] == np.inf:
            continue
        for end in range(len(distance)):
            if end == start:
                continue
            through_start = distance[start] + _edge_cost(cost, pooled, start, end)
            if through_start < distance[end] - 1e-15:
                distance[end] = through_start
                before[end] = start
                has_changed = True
    return has_changed


@njit(cache=True)
def _write_shortest_paths(cost, pooled, sources, distance, before):  # pragma: no cover - compiled
    """Write the shortest distance of each node from the sources, and its predecessor or -1, by Bellman and Ford."""
    for node in range(len(distance)):
        distance[node] = 0.0 if sources[node] else np.inf
        before[node] = -1
    # Without negative cycles, E sweeps suffice. The limit ends cycles that rounding errors cause.
    for _ in range(2 * len(pooled) + 1):
        if not _relax_edges(cost, pooled, distance, before):
            break


@njit(cache=True)
def _nearest_underloaded(excess, distance):  # pragma: no cover - compiled
    """Return the expert with the smallest distance among those whose excess of tokens is negative."""
    nearest = -1
    least = np.inf
    for k in range(len(excess)):
        if excess[k] < 0 and distance[k] < least:
            nearest = k
            least = distance[k]
    return nearest


@njit(cache=True)
def _path_to(end, before):  # pragma: no cover - compiled
    """Return the edges (from, to) of the shortest path to `end`, last edge first. `before` has the predecessors."""
    path = np.empty((2 * len(before), 2), np.int64)
    length = 0
    node = end
    while before[node] >= 0:
        path[length, 0] = before[node]
        path[length, 1] = node
        node = before[node]
        length += 1
    return path[:length]


@njit(cache=True)
def _balance_by_paths(gamma, chosen, pooled, low):  # pragma: no cover - compiled
    """Move tokens along shortest paths until the loads are balanced. Return the prices: the optimal biases `[E]`.

    `gamma [T, E]` has the scores. Each expert must get `low` tokens, or one more if `pooled [E]` marks it. A path can
    hand such a mark to another expert through an extra node, the pool. The assignment `chosen [T, E]` and `pooled` are
    changed in place. `cost[a, b]` is the least score that is lost by moving a token from expert a to b.
    """
    experts = gamma.shape[1]
    cost = np.full((experts, experts), np.inf)
    cheapest_token = np.full((experts, experts), -1)
    for k in range(experts):
        _write_cheapest_moves(gamma, chosen, k, cost, cheapest_token)
    loads = chosen.sum(axis=0)
    excess = np.empty(experts, np.int64)
    # The graph has a node for each expert, and a last one for the pool.
    distance = np.empty(experts + 1)
    predecessor = np.empty(experts + 1, np.int64)
    is_overloaded = np.zeros(experts + 1, np.bool_)

    while True:
        for k in range(experts):
            excess[k] = loads[k] - low - pooled[k]
            is_overloaded[k] = excess[k] > 0
        if not is_overloaded.any():
            break
        _write_shortest_paths(cost, pooled, is_overloaded, distance, predecessor)
        path = _path_to(_nearest_underloaded(excess, distance), predecessor)
        moves = _move_along(path, chosen, pooled, loads, cheapest_token)
        _update_cheapest_moves(gamma, chosen, moves, cost, cheapest_token)

    # The distances from all nodes are prices at which no move gains anything.
    all_nodes = np.ones(experts + 1, np.bool_)
    _write_shortest_paths(cost, pooled, all_nodes, distance, predecessor)
    return distance[:experts].copy()


@njit(cache=True)
def _move_along(path, chosen, pooled, loads, token):  # pragma: no cover - compiled
    """Move the cheapest token along each edge of a path. Return the moves as rows (token, old expert, new expert).

    `token[a, b]` is the cheapest token to move from expert a to b. `pooled` marks the experts that may have one token
    more than the others. The last node, the pool, lends these extra places, so its edges move no token.
    """
    pool = len(pooled)
    moves = np.empty((len(path), 3), np.int64)
    n_moves = 0
    for edge in range(len(path)):
        old, new = path[edge]
        if new == pool:
            pooled[old] = True  # the expert borrows a place
        elif old == pool:
            pooled[new] = False  # the expert returns its place
        else:
            mover = token[old, new]
            chosen[mover, old] = False
            chosen[mover, new] = True
            loads[old] -= 1
            loads[new] += 1
            moves[n_moves, 0] = mover
            moves[n_moves, 1] = old
            moves[n_moves, 2] = new
            n_moves += 1
    return moves[:n_moves]


@njit(cache=True)
def _update_cheapest_moves(gamma, chosen, moves, cost, token):  # pragma: no cover - compiled
    """Update the tables of the cheapest possible moves after `moves` were made: rows (token, old expert, new expert).

    `gamma [T, E]` has the scores, and `chosen [T, E]` the new assignment. `cost[a, b]` is the least score that is lost
    by moving a token from expert a to b, and `token[a, b]` is that token.
    """
    experts = gamma.shape[1]
    # The cheapest moves of a stale expert must be computed again from all its tokens.
    is_stale = np.zeros(experts, np.bool_)
    for move in range(len(moves)):
        mover, old, new = moves[move]
        is_stale[old] = True
        for k in range(experts):  # moves of this token may have disappeared or become possible
            if not chosen[mover, k] or is_stale[k]:
                continue
            if token[k, new] == mover:  # this move has become impossible, because the token already uses `new`
                is_stale[k] = True
            else:
                _add_moves_of_token(gamma, chosen, mover, k, cost, token)
    for k in range(experts):
        if is_stale[k]:
            _write_cheapest_moves(gamma, chosen, k, cost, token)
