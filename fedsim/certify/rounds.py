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
from itertools import pairwise, product
from typing import Any, ClassVar, NamedTuple

import numpy as np

from fedsim.certify.decomposition import ExactRecursion
from fedsim.certify.exact import identity
from fedsim.certify.inequalities import (
    CONVEX,
    SCALAR_BASIS,
    Array,
    ConvexityFactors,
    Form,
    Multiplier,
    convexity_form,
    eigenvalue_form,
    error_bound_form,
    skew_basis,
    smooth_convexity,
    symmetric_basis,
    symmetry_form,
)
from fedsim.certify.recursion import Operator


@dataclass(frozen=True)
class Assumptions:
    """The problems and networks of a certificate. Numbers are fractions, or floats after `in_floats`.

    Attributes:
        L: smoothness constant of every f_i.
        mu: strong convexity constant of every f_i.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
        changing: whether the matrices may change in every round.
        minimiser_is_fixed_point: whether the minimiser is a fixed point. Otherwise, the proof compares two runs with
            different starts.
    """

    L: Any
    mu: Any
    spectrum: dict[str, tuple[Any, Any]]
    changing: bool
    minimiser_is_fixed_point: bool

    def in_floats(self) -> Assumptions:
        """Return the same assumptions in floating point."""
        spectrum = {kind: (float(low), float(high)) for kind, (low, high) in self.spectrum.items()}
        return Assumptions(float(self.L), float(self.mu), spectrum, self.changing, self.minimiser_is_fixed_point)


@dataclass(frozen=True, eq=False)
class Unrolled:
    """Several rounds of one direction, as rows over the first state and the operators' results of all rounds.

    Attributes:
        before: the arguments of `V` before the last round: a state and all later results.
        after: the arguments of `V` after the last round.
        rounds: the operators of each round.
    """

    before: Array
    after: Array
    rounds: tuple[tuple[Operator, ...], ...]

    @classmethod
    def of(cls, recursion: ExactRecursion, rounds: int) -> Unrolled:
        """Apply a recursion `rounds` times, and express every vector as a linear combination of the unknowns.

        The unknowns are the first state and the inputs of each round. Inputs are the results of operators, such as
        gradients. A vector is stored as its row of coefficients, one for each unknown.
        """
        unknowns = identity(recursion.n_states + rounds * recursion.n_inputs)
        if rounds == 0:
            no_rows = unknowns[:0]
            return cls(before=no_rows, after=no_rows, rounds=())

        # Round k computes `states[k + 1]` from `states[k]` and `inputs[k]`.
        states = [unknowns[: recursion.n_states]]
        inputs = np.split(unknowns[recursion.n_states :], rounds)
        operators_by_round = []
        for k in range(rounds):
            state_and_inputs = np.vstack([states[k], inputs[k]])
            states.append(recursion.transition @ state_and_inputs)
            # A tied pair of the state always satisfies `v = W u`, so it has the form of an operator W. The proof only
            # needs this fact for the first state. For later states, it follows from the recursion.
            operators = (*recursion.operators, *recursion.tied_pairs) if k == 0 else recursion.operators
            operators_by_round.append(tuple(operator.in_coordinates(state_and_inputs) for operator in operators))

        # The Lyapunov function V depends on a state and the inputs that follow it. `after` is one round later.
        before = np.vstack([states[0], *inputs[:-1]])
        after = np.vstack([states[1], *inputs[1:]])
        return cls(before, after, tuple(operators_by_round))

    def operators(self, kind: str, rounds: slice = slice(None)) -> list[Operator]:
        """Return the operators of one kind in some of the rounds."""
        return [o for of_round in self.rounds[rounds] for o in of_round if o.kind == kind]

    def rows(self, kind: str, rounds: slice = slice(None)) -> tuple[Array, Array]:
        """Return the arguments and the values of all operators of one kind in some of the rounds.

        For the kind "gradient", these are the points and the gradients at them. Each is one row of coefficients over
        the unknowns, which are the first state and the operators' results. So both arrays are `[operators, unknowns]`.
        """
        operators = self.operators(kind, rounds)
        no_rows = self.before[:0]  # Unlike an empty list, it has the right number of columns.
        arguments = np.array([operator.argument for operator in operators] or no_rows)
        values = np.array([operator.value for operator in operators] or no_rows)
        return arguments, values

    def in_floats(self) -> Unrolled:
        """Return the same rounds in floating point."""
        rounds = tuple(tuple(o.in_floats() for o in of_round) for of_round in self.rounds)
        return Unrolled(self.before.astype(float), self.after.astype(float), rounds)


# The numbers of the four inequalities: the decrease of `V` and its lower bound, for the mean and the disagreement.
_ALL_INEQUALITIES = range(4)
_MEAN_DECREASE, _DISAGREEMENT_DECREASE, _MEAN_BOUND, _DISAGREEMENT_BOUND = _ALL_INEQUALITIES
_DECREASE_INEQUALITIES = (_MEAN_DECREASE, _DISAGREEMENT_DECREASE)
_DISAGREEMENT_INEQUALITIES = (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND)


@dataclass(frozen=True, eq=False)
class RoundInequalities:
    """The inequalities: decrease of `V` in one round for the mean and the disagreement, and lower bounds of both.

    The speed is `1 - rho`.

    Attributes:
        assumptions: the problems and networks.
        unrolled_rounds: the rounds of each inequality, by its number, such as `_MEAN_DECREASE`.
    """

    limit: ClassVar[float] = 1.0
    assumptions: Assumptions
    unrolled_rounds: tuple[Unrolled, ...]

    @classmethod
    def of(
        cls, assumptions: Assumptions, mean: ExactRecursion, disagreement: ExactRecursion, memory: int
    ) -> RoundInequalities:
        """Return the inequalities for a Lyapunov function V that depends on `memory` past rounds."""
        # The decrease compares V before and after a round, so it spans one round more than the lower bound of V.
        decreases = Unrolled.of(mean, rounds=memory + 1), Unrolled.of(disagreement, rounds=memory + 1)
        bounds = Unrolled.of(mean, rounds=memory), Unrolled.of(disagreement, rounds=memory)
        return cls(assumptions, (*decreases, *bounds))

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the four matrices."""
        return tuple(unrolled.before.shape[1] for unrolled in self.unrolled_rounds)

    def in_floats(self) -> RoundInequalities:
        return RoundInequalities(
            self.assumptions.in_floats(), tuple(unrolled.in_floats() for unrolled in self.unrolled_rounds)
        )

    def multipliers(self, speed: Any) -> Iterator[Multiplier]:
        """Yield the unknowns that the solver must find to prove `V(next) <= (1 - speed)^2 V(now)`.

        They are the coefficients of the Lyapunov function V, and the weights with which the proof uses known facts.
        """
        rho_squared = (1 - speed) ** 2
        unrolled = self.unrolled_rounds

        # The matrix P of `V = s' P s`, where s stacks a state and the results after it. P is free, because the bound
        # keeps V positive.
        for decrease, bound in ((_MEAN_DECREASE, _MEAN_BOUND), (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND)):
            forms = {decrease: _decrease_form(unrolled[decrease], rho_squared), bound: lambda P: P}
            yield Multiplier(symmetric_basis(len(unrolled[decrease].before)), "free", forms)

        # The weights of convexity. Only a comparison with the minimiser allows terms `f(x) - f(minimiser)` in V.
        smooth_factors = smooth_convexity(self.assumptions.L, self.assumptions.mu)
        for kind, factors in (("gradient", smooth_factors), ("subgradient", CONVEX)):
            layout = self._weight_layout(kind)
            if self.assumptions.minimiser_is_fixed_point:
                basis = layout.basis_with_function_values(rho_squared)
            else:
                basis = layout.basis_without_function_values()
            forms = {inequality: self._convexity_form(inequality, kind, factors) for inequality in _ALL_INEQUALITIES}
            yield Multiplier(basis, "positive", forms)

        # All nodes have the same composite term, so its convexity also relates the points of different nodes. These
        # facts only involve the disagreement.
        if self.assumptions.minimiser_is_fixed_point:
            basis = self._weight_layout("subgradient").basis_without_function_values()
            forms = {i: self._convexity_form(i, "subgradient", CONVEX) for i in _DISAGREEMENT_INEQUALITIES}
            yield Multiplier(basis, "positive", forms)

        # The bound on a compression error holds for the sum over the nodes, so both directions share its weight.
        for mean, disagreement in ((_MEAN_DECREASE, _DISAGREEMENT_DECREASE), (_MEAN_BOUND, _DISAGREEMENT_BOUND)):
            errors = zip(unrolled[mean].operators("error"), unrolled[disagreement].operators("error"), strict=True)
            for of_mean, of_disagreement in errors:
                forms = {mean: error_bound_form(of_mean), disagreement: error_bound_form(of_disagreement)}
                yield Multiplier(SCALAR_BASIS, "positive", forms)

        # Only the disagreement depends on the eigenvalues of the network.
        for inequality in _DISAGREEMENT_INEQUALITIES:
            for matrix_name, interval in self.assumptions.spectrum.items():
                yield from self._network_multipliers(inequality, matrix_name, interval)

    def _convexity_form(self, inequality: int, kind: str, factors: ConvexityFactors) -> Form:
        """Return the function that maps a matrix of weights to the convexity terms in one inequality of the proof.

        `kind` is "gradient" or "subgradient", and `factors` are the constants of convexity for this kind.
        """
        points, gradients = self.unrolled_rounds[inequality].rows(kind)
        weighted_sum = convexity_form(points, gradients, factors)
        layout = self._weight_layout(kind)
        block = layout.decrease if inequality in _DECREASE_INEQUALITIES else layout.bound
        return lambda weights: weighted_sum(block.cut_from(weights))

    def _weight_layout(self, kind: str) -> _WeightLayout:
        # The mean and the disagreement have equally many points, so either can be counted.
        n_points = len(self.unrolled_rounds[_MEAN_DECREASE].operators(kind))
        n_past_points = len(self.unrolled_rounds[_MEAN_BOUND].operators(kind))
        return _WeightLayout(n_points, n_past_points)

    def _network_multipliers(
        self, inequality: int, matrix_name: str, interval: tuple[Any, Any]
    ) -> Iterator[Multiplier]:
        """Yield the multipliers that add two facts about a matrix M ("W" or "laplacian") to one inequality.

        - The eigenvalues lie in `interval = (low, high)`: `<M x - low x, high x - M x> >= 0`. Its multiplier is
          positive definite.
        - M is symmetric: `<x, M y> = <M x, y>`. Its multiplier is any skew-symmetric matrix.

        If M may change, the facts only relate vectors of the same round.
        """
        unrolled = self.unrolled_rounds[inequality]
        if self.assumptions.changing:
            rounds_of_each_matrix = [slice(k, k + 1) for k in range(len(unrolled.rounds))]
        else:
            rounds_of_each_matrix = [slice(None)]
        for rounds in rounds_of_each_matrix:
            x, matrix_times_x = unrolled.rows(matrix_name, rounds)
            size = len(matrix_times_x)
            yield Multiplier(
                symmetric_basis(size), "definite", {inequality: eigenvalue_form(x, matrix_times_x, *interval)}
            )
            yield Multiplier(skew_basis(size), "free", {inequality: symmetry_form(x, matrix_times_x)})


def _decrease_form(unrolled: Unrolled, rho_squared: Any) -> Form:
    """Return `rho^2 V(now) - V(next)` for `V = s' P s`."""
    return lambda P: rho_squared * (unrolled.before.T @ P @ unrolled.before) - unrolled.after.T @ P @ unrolled.after


class _Block(NamedTuple):
    """A diagonal block of a matrix of convexity weights: the indices of some points, and then of the optimum."""

    points: range
    optimum: int

    def cut_from(self, weights: Array) -> Array:
        """Return this block of a matrix, or of each matrix in a stack."""
        indices = slice(self.points.start, self.optimum + 1)
        return weights[..., indices, indices]


class _WeightLayout:
    """The matrices whose entry (a, b) weights the convexity inequality `f_a >= f_b + ...`.

    a and b are points at which the method takes a gradient, or the optimum, where f is 0. With 2 points, of which 1 is
    from a past round, the five rows are `[x0, x1, optimum | x0, optimum]`. The proof can only check quadratic forms, so
    a matrix is allowed if all function values cancel.

    Attributes:
        decrease: the block for the decrease of V, with the points of the past rounds and the current one.
        bound: the block for the lower bound of V, with the points of the past rounds.
        size: number of rows and of columns of the whole matrix.
    """

    def __init__(self, n_points: int, n_past_points: int) -> None:
        self.size = n_points + n_past_points + 2
        self.decrease = _Block(points=range(n_points), optimum=n_points)
        self.bound = _Block(points=range(n_points + 1, self.size - 1), optimum=self.size - 1)

    def basis_with_function_values(self, rho_squared: Any) -> Array:
        """Return a basis of the allowed matrices if V may contain f at each past point."""
        decrease, bound = self.decrease, self.bound
        # The cycles through the optimum and one or two points of a block.
        basis = []
        for block in (decrease, bound):
            for a, b in product(block.points, repeat=2):
                basis.append(self._cycle([block.optimum, a] if a == b else [block.optimum, a, b]))

        # A term `f_a` in V needs inequalities that cancel it wherever V occurs. The entry (a, optimum) replaces `+f_a`
        # by a quadratic lower bound, and (optimum, a) replaces `-f_a`.
        points_per_round = len(decrease.points) - len(bound.points)
        for a in range(len(bound.points)):
            weights = np.zeros((self.size, self.size), object)
            # The decrease contains `rho^2 f_a - f_b`, where b is the same point one round later.
            b = a + points_per_round
            weights[decrease.points[a], decrease.optimum] = rho_squared
            weights[decrease.optimum, decrease.points[b]] = 1
            # The lower bound contains `f_a`.
            weights[bound.points[a], bound.optimum] = 1
            basis.append(weights)
        return np.array(basis).reshape(-1, self.size, self.size)

    def basis_without_function_values(self) -> Array:
        """Return a basis of matrices for a V without function values: the cycles through the optimum and one point."""
        basis = [self._cycle([block.optimum, a]) for block in (self.decrease, self.bound) for a in block.points]
        return np.array(basis).reshape(-1, self.size, self.size)

    def _cycle(self, indices: list[int]) -> Array:
        """Return the matrix with 1 at each step of a cycle, in which the function values cancel each other.

        `[2, 0, 1]` has the steps (2, 0), (0, 1) and (1, 2).
        """
        weights = np.zeros((self.size, self.size), object)
        for step in pairwise([*indices, indices[0]]):
            weights[step] = 1
        return weights
