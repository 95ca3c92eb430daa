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
        """Apply a recursion `rounds` times, and express every vector as a row over the unknowns.

        `before` and `after` are the arguments of the Lyapunov function before and after the last round: a state and the
        results of `rounds - 1` rounds. The known relations between states (`remembered`) count as operators of the
        first round.
        """
        n_states = direction.size
        n_results = direction.next.shape[1] - n_states  # of the operators in one round
        # The unknowns are the first state, followed by the results of each round.
        unknowns = identity(n_states + rounds * n_results)
        state = unknowns[:n_states]
        second_state = unknowns[:0]
        operators_by_round = []
        for number in range(rounds):
            begin = n_states + number * n_results
            inputs = np.vstack([state, unknowns[begin : begin + n_results]])
            operators = direction.operators
            state = direction.next @ inputs
            if number == 0:
                operators = (*operators, *direction.remembered)
                second_state = state
            operators_by_round.append(tuple(operator.over(inputs) for operator in operators))
        before = unknowns[: len(unknowns) - n_results]
        after = np.vstack([second_state, unknowns[n_states + n_results :]])
        return cls(before, after, tuple(operators_by_round))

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
        """Yield the unknown matrices of a proof that a Lyapunov function V shrinks by `(1 - speed)^2` in a round.

        Each comes with its terms in four inequalities: the decrease and the lower bound of V, for the nodes' mean and
        for their disagreement. `plays` has the unrolled rounds of each inequality, and `now` the arguments of V. A
        "free" matrix has no constraint.
        """
        rho_squared = (1 - speed) ** 2
        # The mean and the disagreement each have their own matrix P of `V`.
        for decrease, bound in ((_MEAN_DECREASE, _MEAN_BOUND), (_REST_DECREASE, _REST_BOUND)):
            play = self.plays[decrease]
            yield Multiplier(
                symmetric(len(play.now)), "free", {decrease: _decrease(play, rho_squared), bound: lambda P: P}
            )
        yield from self._of_functions("gradient", smooth(self.claim.L, self.claim.mu), rho_squared)
        yield from self._of_functions("subgradient", CONVEX, rho_squared)
        yield from self._of_compression(_MEAN_DECREASE, _REST_DECREASE)
        yield from self._of_compression(_MEAN_BOUND, _REST_BOUND)
        # Only the disagreement depends on the eigenvalues of the network.
        for place in (_REST_DECREASE, _REST_BOUND):
            for kind, interval in self.claim.spectrum.items():
                yield from self._of_network(place, kind, interval)

    def _of_compression(self, mean_place: int, rest_place: int) -> Iterator[Multiplier]:
        """Yield a positive weight for the bound on each compression error.

        The bound holds for the sum over the nodes. So the same weight enters the inequality of the mean (number
        `mean_place`) and that of the disagreement (number `rest_place`). `plays` has the unrolled rounds of each
        inequality.
        """
        mean_errors = self.plays[mean_place].operators("error")
        rest_errors = self.plays[rest_place].operators("error")
        for of_mean, of_rest in zip(mean_errors, rest_errors, strict=True):
            yield Multiplier(ONE, "positive", {mean_place: error(of_mean), rest_place: error(of_rest)})

    def _of_functions(self, kind: str, constants: tuple[Any, ...], square: Any) -> Iterator[Multiplier]:
        """Yield the multipliers for the convexity inequalities of the nodes' functions, or of the composite term.

        A multiplier is a flow: a matrix with a weight for each pair of points. `plays` has the unrolled rounds of each
        inequality, and `square` is the squared rate. The Lyapunov function can contain function values only if the
        minimiser is a fixed point (`claim.rests`).
        """
        forms = [functions(*play.rows(kind), constants) for play in self.plays]
        n_points = len(self.plays[_MEAN_DECREASE].operators(kind))
        n_past_points = len(self.plays[_MEAN_BOUND].operators(kind))
        # The two decreases use the first block of a flow, and the two lower bounds use the second one.
        decrease_block = slice(0, n_points + 1)
        bound_block = slice(n_points + 1, None)
        parts = [decrease_block, decrease_block, bound_block, bound_block]
        block_forms = {k: _of_part(form, part) for k, (form, part) in enumerate(zip(forms, parts, strict=True))}
        yield Multiplier(flows(n_points, n_past_points, square if self.claim.rests else None), "positive", block_forms)
        # All nodes have the same composite term. Its inequalities also hold for the disagreement alone.
        if kind == "subgradient" and self.claim.rests:
            rest_forms = {place: block_forms[place] for place in (_REST_DECREASE, _REST_BOUND)}
            yield Multiplier(flows(n_points, n_past_points, square=None), "positive", rest_forms)

    def _of_network(self, place: int, kind: str, interval: tuple[Any, Any]) -> Iterator[Multiplier]:
        """Yield the multipliers that add two facts about a network's matrix to the inequality number `place`.

        The eigenvalues lie in `interval` (`between`), which needs a positive definite multiplier. The matrix is
        symmetric (`symmetry`), which allows any skew-symmetric one. If the matrix may change, the facts hold only
        within each of the unrolled rounds in `play`.
        """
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
    """Return a basis of the flows, the matrices that weight the convexity inequality of each pair of points.

    A flow has two diagonal blocks. The first is for the decrease of the Lyapunov function V, and has `points` points.
    The second is for its lower bound, and has `past` points. Each block has the optimum as one more, last point.

    Most basis elements are cycles from the optimum through one or two points, in which the function values cancel.
    `square` is the squared rate rho^2. If it is None, V contains no function values, and the cycles have only one
    point. Otherwise each past point has one more element, for its function value f in V.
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
            optimum = points  # of the first block
            one_round_later = a + points - past
            in_second_block = points + 1 + a
            flow[a, optimum] = square  # `rho^2 f` remains at this point
            flow[optimum, one_round_later] = 1  # f is missing at the next one
            flow[in_second_block, -1] = 1  # f remains in the lower bound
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
