"""Inequalities of a proof for synchronous methods.

The proof needs a function `V` of the state and of the operators' results in `memory` past rounds. It is quadratic in
these vectors, and linear in the function values at past points. For all possible results, it must satisfy

    rho^2 V(now) - V(next) >= 0    and    V(now) >= a multiple of the squared distance to the fixed point.

The mean and the disagreement have separate functions `V` and separate multipliers for the network. The multipliers for
the nodes' functions are common, because these inequalities hold for sums over nodes, to which both directions
contribute.

References: Lessard, Recht & Packard, SIAM J. Optim. 26(1), 2016, for the idea; Taylor, Hendrickx & Glineur, Math.
Program. 161, 2017, for the facts of smooth strongly convex functions; Sundararajan, Van Scoy & Lessard, *Analysis and
design of first-order distributed optimization algorithms over time-varying graphs*, arXiv 1907.05448, for the split.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Any, ClassVar

import numpy as np

from fedsim.certify.decomposition import Direction
from fedsim.certify.exact import identity
from fedsim.certify.inequalities import (
    CONVEX,
    ONE,
    Array,
    Form,
    Multiplier,
    between,
    error,
    functions,
    skew,
    smooth,
    symmetric,
    symmetry,
)
from fedsim.certify.recursion import Operator


@dataclass(frozen=True)
class Claim:
    """The problems and networks of a certificate. Numbers are fractions, or floats after `rounded`.

    Attributes:
        L: smoothness constant of every f_i.
        mu: strong convexity constant of every f_i.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
        changing: whether the matrices may change in every round.
        rests: whether the minimiser is a fixed point. Otherwise, the proof compares two runs with different starts.
    """

    L: Any
    mu: Any
    spectrum: dict[str, tuple[Any, Any]]
    changing: bool
    rests: bool

    def rounded(self) -> Claim:
        """Return the same claim in floating point."""
        spectrum = {kind: (float(low), float(high)) for kind, (low, high) in self.spectrum.items()}
        return Claim(float(self.L), float(self.mu), spectrum, self.changing, self.rests)


@dataclass(frozen=True, eq=False)
class Unrolled:
    """Several rounds of one direction, as rows over the first state and the operators' results of all rounds.

    Attributes:
        now: the arguments of `V` before the last round: a state and all later results.
        following: the arguments of `V` after the last round.
        rounds: the operators of each round.
    """

    now: Array
    following: Array
    rounds: tuple[tuple[Operator, ...], ...]

    @classmethod
    def of(cls, direction: Direction, rounds: int) -> Unrolled:
        """Return a number of rounds. `V` includes the results of all but the last one."""
        states = direction.size
        results = direction.next.shape[1] - states  # of the operators in one round
        # The unknowns are the first state, followed by the results of each round.
        unknowns = identity(states + rounds * results)
        state = unknowns[:states]
        second_state = unknowns[:0]
        played = []
        for number in range(rounds):
            begin = states + number * results
            inputs = np.vstack([state, unknowns[begin : begin + results]])
            operators = direction.operators
            state = direction.next @ inputs
            if number == 0:
                operators = (*operators, *direction.remembered)
                second_state = state
            played.append(tuple(operator.over(inputs) for operator in operators))
        before = unknowns[: len(unknowns) - results]
        after = np.vstack([second_state, unknowns[states + results :]])
        return cls(before, after, tuple(played))

    def operators(self, kind: str, rounds: slice = slice(None)) -> list[Operator]:
        """Return the operators of one kind in some of the rounds."""
        return [o for of_round in self.rounds[rounds] for o in of_round if o.kind == kind]

    def rows(self, kind: str, rounds: slice = slice(None)) -> tuple[Array, Array]:
        """Return the arguments and values of these operators, `[count, v]` each."""
        found = self.operators(kind, rounds)
        none = self.now[:0]
        return np.array([o.argument for o in found] or none), np.array([o.value for o in found] or none)

    def rounded(self) -> Unrolled:
        """Return the same rounds in floating point."""
        rounds = tuple(tuple(o.rounded() for o in of_round) for of_round in self.rounds)
        return Unrolled(self.now.astype(float), self.following.astype(float), rounds)


# The numbers of the four inequalities: the decrease of `V` and its lower bound, for the mean and the disagreement.
_MEAN_DECREASE, _REST_DECREASE, _MEAN_BOUND, _REST_BOUND = range(4)


@dataclass(frozen=True, eq=False)
class RoundInequalities:
    """The inequalities: decrease of `V` in one round for the mean and the disagreement, and lower bounds of both.

    The speed is `1 - rho`.

    Attributes:
        claim: the problems and networks.
        plays: the rounds of the mean and of the disagreement, first with the current round and then without it.
    """

    limit: ClassVar[float] = 1.0
    claim: Claim
    plays: tuple[Unrolled, ...]

    @classmethod
    def of(cls, claim: Claim, mean: Direction, rest: Direction, memory: int) -> RoundInequalities:
        """Return the inequalities for a `V` that includes `memory` past rounds."""
        return cls(claim, tuple(Unrolled.of(side, rounds) for rounds in (memory + 1, memory) for side in (mean, rest)))

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the four matrices."""
        return tuple(play.now.shape[1] for play in self.plays)

    def rounded(self) -> RoundInequalities:
        return RoundInequalities(self.claim.rounded(), tuple(play.rounded() for play in self.plays))

    def multipliers(self, speed: Any) -> Iterator[Multiplier]:
        """Yield the multipliers for a given speed, with their terms in the four matrices."""
        square = (1 - speed) ** 2
        # The mean and the disagreement each have their own matrix P of `V`.
        for decrease, bound in ((_MEAN_DECREASE, _MEAN_BOUND), (_REST_DECREASE, _REST_BOUND)):
            play = self.plays[decrease]
            yield Multiplier(symmetric(len(play.now)), "free", {decrease: _decrease(play, square), bound: lambda P: P})
        yield from self._of_functions("gradient", smooth(self.claim.L, self.claim.mu), square)
        yield from self._of_functions("subgradient", CONVEX, square)
        yield from self._of_compression(_MEAN_DECREASE, _REST_DECREASE)
        yield from self._of_compression(_MEAN_BOUND, _REST_BOUND)
        # Only the disagreement depends on the eigenvalues of the network.
        for place in (_REST_DECREASE, _REST_BOUND):
            for kind, interval in self.claim.spectrum.items():
                yield from self._of_network(place, kind, interval)

    def _of_compression(self, mean_place: int, rest_place: int) -> Iterator[Multiplier]:
        """Yield one multiplier for each compression error, which the mean's and the disagreement's inequality share."""
        mean_errors = self.plays[mean_place].operators("error")
        rest_errors = self.plays[rest_place].operators("error")
        for of_mean, of_rest in zip(mean_errors, rest_errors, strict=True):
            yield Multiplier(ONE, "positive", {mean_place: error(of_mean), rest_place: error(of_rest)})

    def _of_functions(self, kind: str, constants: tuple[Any, ...], square: Any) -> Iterator[Multiplier]:
        """Yield the multipliers for the inequalities of the nodes' functions, or of the composite term."""
        forms = [functions(*play.rows(kind), constants) for play in self.plays]
        points, _, past, _ = (len(play.rows(kind)[0]) for play in self.plays)
        # The two decreases use the first block of a flow, and the two lower bounds use the second one.
        parts = [slice(0, points + 1)] * 2 + [slice(points + 1, None)] * 2
        block_forms = {k: _of_part(form, part) for k, (form, part) in enumerate(zip(forms, parts, strict=True))}
        yield Multiplier(flows(points, past, square if self.claim.rests else None), "positive", block_forms)
        # All nodes have the same composite term. Its inequalities also hold for the disagreement alone.
        if kind == "subgradient" and self.claim.rests:
            rest_forms = {place: block_forms[place] for place in (_REST_DECREASE, _REST_BOUND)}
            yield Multiplier(flows(points, past, square=None), "positive", rest_forms)

    def _of_network(self, place: int, kind: str, interval: tuple[Any, Any]) -> Iterator[Multiplier]:
        """Yield the multipliers for a symmetric matrix with these eigenvalues, which may change in every round."""
        play = self.plays[place]
        if self.claim.changing:
            rounds_of_each_matrix = [slice(k, k + 1) for k in range(len(play.rounds))]
        else:
            rounds_of_each_matrix = [slice(None)]
        for rounds in rounds_of_each_matrix:
            argument, value = play.rows(kind, rounds)
            yield Multiplier(symmetric(len(value)), "definite", {place: between(argument, value, *interval)})
            yield Multiplier(skew(len(value)), "free", {place: symmetry(argument, value)})


def _decrease(play: Unrolled, square: Any) -> Form:
    """Return `rho^2 V(now) - V(next)` for `V = s' P s`."""
    return lambda P: square * (play.now.T @ P @ play.now) - play.following.T @ P @ play.following


def _of_part(form: Form, part: slice) -> Form:
    return lambda flow: form(flow[..., part, part])


def flows(points: int, past: int, square: Any) -> Array:
    """Return a basis of the flows between points and the optimum, which are the multipliers of `functions`.

    The matrices `[k, points + 1 + past + 1, ...]` are block diagonal. The first block is for the decrease of `V`, and
    the second one for its lower bound. The last point of each block is the optimum.

    The inflow of each point equals its outflow, so that the function values cancel. Each basis element is a cycle from
    a point to the optimum and back, possibly through another point. The values do not cancel if they occur in `V`: if
    `V` contains f at a past point, `rho^2 f` remains at this point, and f is missing at the next one. If `square`
    (rho^2) is None, `V` contains no function values, and points are compared only with the optimum.
    """
    size = points + past + 2
    basis = []
    for begin, count in ((0, points), (points + 1, past)):
        optimum = begin + count
        for a, b in product(range(begin, optimum), repeat=2):
            if a == b or square is not None:
                basis.append(_cycle(size, optimum, a, b))
    # These flows belong to the function value of each past point in `V`.
    if square is not None:
        for a in range(past):
            flow = np.zeros((size, size), object)
            flow[a, points] = square
            flow[points, a + points - past] = 1
            flow[points + 1 + a, -1] = 1
            basis.append(flow)
    return np.array(basis).reshape(-1, size, size)


def _cycle(size: int, optimum: int, a: int, b: int) -> Array:
    """Return the flow `[size, size]` of one unit from the optimum to point a, then to point b, and back."""
    flow = np.zeros((size, size), object)
    flow[optimum, a] = 1
    flow[b, optimum] = 1
    if a != b:
        flow[a, b] = 1
    return flow
