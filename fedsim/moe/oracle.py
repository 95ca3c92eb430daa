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

    Args:
        scores: `[T, E]`.
        rounds: number of subgradient steps before the search for paths. More steps lead to fewer paths.

    Raises:
        RunError: the bound differs from the value by more than 1e-9, because of rounding errors.
    """
    gamma = np.ascontiguousarray(scores, dtype=np.float64)
    bias = _warm(gamma, top_k, rounds)
    low, extra = divmod(len(gamma) * top_k, gamma.shape[1])
    chosen = np.zeros(gamma.shape, np.bool_)
    np.put_along_axis(chosen, select(gamma, bias, top_k).experts, True, axis=1)
    # If the load is no whole number, `extra` experts get one more token. The most popular ones start with it.
    pooled = np.zeros(gamma.shape[1], np.bool_)
    pooled[np.argsort(bias, kind="stable")[:extra]] = True
    prices = _paths(gamma, chosen, pooled, low)
    prices -= prices.mean()
    value = float(gamma[chosen].sum())
    bound = dual_value(select(gamma, prices, top_k).biased, prices, len(gamma), top_k)
    if not abs(bound - value) <= 1e-9 * max(1.0, abs(value)):
        raise RunError(f"exact assignment: value {value!r} and bound {bound!r} differ; this is a bug in fedsim")
    return Assignment(value, bound, prices, chosen, chosen.sum(axis=0))


def exact_prices(scores: NDArray, top_k: int) -> Floats:
    """Return the optimal biases `[E]` for many tokens. A path then takes much less time than a subgradient step."""
    return exact_assignment(scores, top_k, rounds=25).prices


def _warm(gamma: Floats, top_k: int, rounds: int) -> Floats:
    """Return biases near the dual optimum: the best point of a subgradient method with steps `spread / sqrt(n)`."""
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
def _cheapest(gamma, chosen, k, cost, token):  # pragma: no cover - compiled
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
def _gained(gamma, chosen, i, k, cost, token):  # pragma: no cover - compiled
    """Update the cheapest moves from k after k has received a token."""
    for other in range(gamma.shape[1]):
        loss = gamma[i, k] - gamma[i, other]
        if not chosen[i, other] and loss < cost[k, other]:
            cost[k, other] = loss
            token[k, other] = i


@njit(cache=True)
def _bellman(cost, pooled, sources, distance, before):  # pragma: no cover - compiled
    """Compute the shortest distances from the sources, by Bellman and Ford.

    Node E is a pool that lends one place beyond floor(L), and `pooled` marks the experts that have borrowed one. Such
    an expert can be reached from the pool, to return its place. Any other one can reach the pool, to borrow a place.
    """
    experts = len(pooled)
    for k in range(experts + 1):
        distance[k] = 0.0 if sources[k] else np.inf
        before[k] = -1
    changed = True
    sweeps = 0
    # Without negative cycles, E sweeps suffice. The limit ends cycles that rounding errors cause.
    while changed and sweeps <= 2 * experts:
        changed = False
        sweeps = sweeps + 1
        for k in range(experts + 1):
            if distance[k] == np.inf:
                continue
            for other in range(experts + 1):
                if k == other:
                    continue
                if k == experts:
                    step = 0.0 if pooled[other] else np.inf
                elif other == experts:
                    step = np.inf if pooled[k] else 0.0
                else:
                    step = cost[k, other]
                if distance[k] + step < distance[other] - 1e-15:
                    distance[other] = distance[k] + step
                    before[other] = k
                    changed = True


@njit(cache=True)
def _paths(gamma, chosen, pooled, low):  # pragma: no cover - compiled
    """Move tokens along shortest paths until every load is `low`, or `low + 1` if pooled, and return the prices."""
    experts = gamma.shape[1]
    cost = np.full((experts, experts), np.inf)
    token = np.full((experts, experts), -1)
    for k in range(experts):
        _cheapest(gamma, chosen, k, cost, token)
    loads = chosen.sum(axis=0)
    distance = np.empty(experts + 1)
    before = np.empty(experts + 1, np.int64)
    sources = np.zeros(experts + 1, np.bool_)
    while True:
        # Experts with too many tokens are sources. The path ends at the nearest one with too few.
        for k in range(experts):
            sources[k] = loads[k] - low - pooled[k] > 0
        if not sources.any():
            break
        _bellman(cost, pooled, sources, distance, before)
        end = -1
        least = np.inf
        for k in range(experts):
            if loads[k] - low - pooled[k] < 0 and distance[k] < least:
                end = k
                least = distance[k]
        node = end
        moves = 0
        # The edges (from, to) of the path are collected backwards from its end.
        path = np.empty((2 * experts + 2, 2), np.int64)
        while before[node] >= 0:
            path[moves, 0] = before[node]
            path[moves, 1] = node
            node = before[node]
            moves += 1
        _shift(gamma, chosen, pooled, loads, path[:moves], cost, token)
    # The distances from all nodes are prices at which no move gains anything.
    everything = np.ones(experts + 1, np.bool_)
    _bellman(cost, pooled, everything, distance, before)
    return distance[:experts].copy()


@njit(cache=True)
def _shift(gamma, chosen, pooled, loads, path, cost, token):  # pragma: no cover - compiled
    """Move one token along every edge of a path, then update the cheapest moves."""
    experts = gamma.shape[1]
    moved = np.full((len(path), 3), -1, np.int64)  # token, old expert and new expert; -1 for edges of the pool
    for move in range(len(path)):
        k, other = path[move]
        if other == experts:
            pooled[k] = True
        elif k == experts:
            pooled[other] = False
        else:
            moved[move, 0] = token[k, other]
            moved[move, 1] = k
            moved[move, 2] = other
    for move in range(len(moved)):
        mover, old, new = moved[move]
        if mover >= 0:
            chosen[mover, old] = False
            chosen[mover, new] = True
            loads[old] -= 1
            loads[new] += 1
    # `stale` marks the experts whose cheapest moves must be computed again from all their tokens.
    stale = np.zeros(experts, np.bool_)
    for move in range(len(moved)):
        mover, old, new = moved[move]
        if mover < 0:
            continue
        stale[old] = True
        for k in range(experts):  # moves of this token may have disappeared or become possible
            if chosen[mover, k] and not stale[k]:
                if token[k, new] == mover:
                    stale[k] = True
                else:
                    _gained(gamma, chosen, mover, k, cost, token)
    for k in range(experts):
        if stale[k]:
            _cheapest(gamma, chosen, k, cost, token)
