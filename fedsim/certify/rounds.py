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
            operators = _operators_of_round(recursion, k)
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


def _operators_of_round(recursion: ExactRecursion, k: int) -> tuple[Operator, ...]:
    """Return the operators that the proof uses in round k. In round 0, they include the tied pairs.

    A tied pair is two parts u and v of the state that always satisfy `v = W u`, so it has the form of an operator W.
    The proof only needs this fact for the first state. For later states, it follows from the recursion.
    """
    if k == 0:
        return (*recursion.operators, *recursion.tied_pairs)
    return recursion.operators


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
        unrolled_rounds: the rounds of the mean and of the disagreement, first with the current round and then without
            it.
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
        unrolled_by_inequality = {
            _MEAN_DECREASE: Unrolled.of(mean, rounds=memory + 1),
            _DISAGREEMENT_DECREASE: Unrolled.of(disagreement, rounds=memory + 1),
            _MEAN_BOUND: Unrolled.of(mean, rounds=memory),
            _DISAGREEMENT_BOUND: Unrolled.of(disagreement, rounds=memory),
        }
        return cls(assumptions, tuple(unrolled_by_inequality[inequality] for inequality in _ALL_INEQUALITIES))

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
        yield from self._lyapunov_matrices(rho_squared)

        # The weights of convexity also cover the function values in V, so they depend on the rate, too.
        smooth_factors = smooth_convexity(self.assumptions.L, self.assumptions.mu)
        yield self._convexity_multiplier("gradient", smooth_factors, rho_squared)
        yield self._convexity_multiplier("subgradient", CONVEX, rho_squared)
        if self.assumptions.minimiser_is_fixed_point:
            yield self._convexity_multiplier_between_nodes()

        yield from self._compression_multipliers()

        # Only the nodes' disagreement depends on the eigenvalues of the network, and their mean does not.
        for inequality in _DISAGREEMENT_INEQUALITIES:
            for matrix_name, interval in self.assumptions.spectrum.items():
                yield from self._network_multipliers(inequality, matrix_name, interval)

    def _lyapunov_matrices(self, rho_squared: Any) -> Iterator[Multiplier]:
        """Yield the unknown symmetric matrix P of the Lyapunov function, once for the mean and once for disagreement.

        The function is `V = s' P s`. The vector s stacks a state of the method and the gradients and messages after it.
        """
        for decrease, bound in ((_MEAN_DECREASE, _MEAN_BOUND), (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND)):
            unrolled = self.unrolled_rounds[decrease]
            length_of_s = len(unrolled.before)
            # P enters two inequalities. For each, a function maps P to the matrix of the term that it adds there.
            forms = {
                decrease: _decrease_form(unrolled, rho_squared),  # rho^2 V(now) - V(next) >= 0
                bound: lambda P: P,  # V(now) > 0
            }
            # P needs no further constraint ("free"), because the second inequality keeps V positive.
            yield Multiplier(basis=symmetric_basis(length_of_s), cone="free", forms=forms)

    def _compression_multipliers(self) -> Iterator[Multiplier]:
        """Yield an unknown positive weight for the bound on each compression error.

        The bound holds for the sum over the nodes. So the same weight enters an inequality of the nodes' mean and the
        matching one of their disagreement.
        """
        for mean, disagreement in ((_MEAN_DECREASE, _DISAGREEMENT_DECREASE), (_MEAN_BOUND, _DISAGREEMENT_BOUND)):
            errors_of_mean = self.unrolled_rounds[mean].operators("error")
            errors_of_disagreement = self.unrolled_rounds[disagreement].operators("error")
            for of_mean, of_disagreement in zip(errors_of_mean, errors_of_disagreement, strict=True):
                forms = {mean: error_bound_form(of_mean), disagreement: error_bound_form(of_disagreement)}
                yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

    def _convexity_multiplier(self, kind: str, factors: ConvexityFactors, rho_squared: Any) -> Multiplier:
        """Return an unknown matrix whose entry (a, b) weights the convexity inequality `f_a >= f_b + ...`.

        a and b are points at which the method takes a "gradient" or a "subgradient" (`kind`), or the optimum. `factors`
        are the constants of the inequality. `rho_squared` is the factor by which the Lyapunov function V must shrink.
        """
        layout = self._weight_layout(kind)
        if self.assumptions.minimiser_is_fixed_point:
            # The proof compares a run with the minimiser, so V may contain terms `f(x) - f(minimiser)`.
            allowed_matrices = convexity_weight_basis(layout.n_points, layout.n_past_points, rho_squared)
        else:
            # The proof compares two runs, so V has no such terms.
            allowed_matrices = _basis_without_function_values(layout)
        forms = {inequality: self._convexity_form(inequality, kind, factors) for inequality in _ALL_INEQUALITIES}
        return Multiplier(basis=allowed_matrices, cone="positive", forms=forms)

    def _convexity_multiplier_between_nodes(self) -> Multiplier:
        """Return an unknown matrix of further weights for the convexity of the composite term.

        All nodes have the same composite term, so its convexity also relates the points of different nodes. These
        facts only involve the nodes' disagreement.
        """
        allowed_matrices = _basis_without_function_values(self._weight_layout("subgradient"))
        forms = {
            inequality: self._convexity_form(inequality, "subgradient", CONVEX)
            for inequality in _DISAGREEMENT_INEQUALITIES
        }
        return Multiplier(basis=allowed_matrices, cone="positive", forms=forms)

    def _convexity_form(self, inequality: int, kind: str, factors: ConvexityFactors) -> Form:
        """Return the function that maps a matrix of weights to the convexity terms in one inequality of the proof.

        `inequality` is a number such as `_MEAN_DECREASE`. `kind` is "gradient" or "subgradient", and `factors` are the
        constants of convexity for this kind.
        """
        points, gradients = self.unrolled_rounds[inequality].rows(kind)
        weighted_sum = convexity_form(points, gradients, factors)
        # The matrix holds two sets of weights as diagonal blocks: for the decrease of V, and for its lower bound.
        layout = self._weight_layout(kind)
        block = layout.decrease if inequality in _DECREASE_INEQUALITIES else layout.bound
        return lambda weights: weighted_sum(block.cut_from(weights))

    def _weight_layout(self, kind: str) -> _WeightLayout:
        """Count the points with a "gradient" or "subgradient" (`kind`), which fix the layout of convexity weights."""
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
    """A diagonal block of a matrix whose entry (i, j) weights the convexity inequality `f_i >= f_j + ...`.

    Attributes:
        points: the index in the matrix of each point at which the method takes a gradient.
        optimum: the index of the optimum, which directly follows the points. f is 0 there.
    """

    points: range
    optimum: int

    def cut_from(self, weights: Array) -> Array:
        """Return this block of a matrix, or of each matrix in a stack."""
        indices = slice(self.points.start, self.optimum + 1)
        return weights[..., indices, indices]

    def entry_that_cancels_plus_f(self, a: int) -> tuple[int, int]:
        """Return the entry of `f_a >= f_optimum + ...`, which replaces a term `+f_a` by a quadratic lower bound."""
        return self.points[a], self.optimum

    def entry_that_cancels_minus_f(self, a: int) -> tuple[int, int]:
        """Return the entry of `f_optimum >= f_a + ...`, which replaces a term `-f_a` by a quadratic lower bound."""
        return self.optimum, self.points[a]


class _WeightLayout(NamedTuple):
    """The two diagonal blocks of a matrix of convexity weights: for the decrease of V, and for its lower bound.

    For example, with 2 points and 1 past point, the five rows are `[x0, x1, optimum | x0, optimum]`.

    Attributes:
        n_points: number of points in the decrease of V, from the past rounds and the current one.
        n_past_points: number of points in the lower bound of V, from the past rounds only.
    """

    n_points: int
    n_past_points: int

    @property
    def decrease(self) -> _Block:
        """The first block, for the decrease of V."""
        return _Block(points=range(self.n_points), optimum=self.n_points)

    @property
    def bound(self) -> _Block:
        """The second block, for the lower bound of V."""
        start = self.decrease.optimum + 1
        optimum = start + self.n_past_points
        return _Block(points=range(start, optimum), optimum=optimum)

    @property
    def size(self) -> int:
        """Number of rows and of columns of the whole matrix."""
        return self.bound.optimum + 1


def convexity_weight_basis(n_points: int, n_past_points: int, rho_squared: Any) -> Array:
    """Return a basis of the allowed matrices whose entry (a, b) weights the convexity inequality `f_a >= f_b + ...`.

    The proof can only check quadratic forms, so a matrix is allowed if all function values cancel.

    Args:
        n_points: number of points with a gradient in the past rounds and the current one.
        n_past_points: number of those in the past rounds. The Lyapunov function V may contain f at each of them.
        rho_squared: the factor by which V must shrink in a round.
    """
    layout = _WeightLayout(n_points, n_past_points)
    # In a cycle, such as `f_a >= f_b + ...` plus `f_b >= f_a + ...`, the values cancel each other.
    basis = [_cycle_weights(layout.size, cycle) for cycle in _cycles_through_optimum(layout)]
    # Each term `f_a` in V needs inequalities that replace it by a quadratic bound.
    basis += [_weights_for_value_at(a, layout, rho_squared) for a in range(n_past_points)]
    return np.array(basis).reshape(-1, layout.size, layout.size)


def _basis_without_function_values(layout: _WeightLayout) -> Array:
    """Return a basis of convexity weights for a proof whose Lyapunov function contains no function values.

    There is one matrix for each point a. It adds the inequalities `f_optimum >= f_a + ...` and
    `f_a >= f_optimum + ...`, so the function values cancel each other.
    """
    basis = []
    for block in (layout.decrease, layout.bound):  # the two diagonal blocks of the matrix
        basis += [_cycle_weights(layout.size, cycle=[block.optimum, a]) for a in block.points]
    return np.array(basis).reshape(-1, layout.size, layout.size)


def _weights_for_value_at(a: int, layout: _WeightLayout, rho_squared: Any) -> Array:
    """Return the matrix of convexity weights that goes with a term `f_a` in the Lyapunov function V.

    `f_a` is the function value at the past point number a. The proof can only check quadratic forms, so this matrix
    cancels the value wherever V occurs.
    """
    points_per_round = layout.n_points - layout.n_past_points
    b = a + points_per_round  # V(next) has the same term as V(now), but for the point one round later.
    weights = np.zeros((layout.size, layout.size), object)
    # The decrease `rho^2 V(now) - V(next)` contains `rho^2 f_a - f_b`.
    weights[layout.decrease.entry_that_cancels_plus_f(a)] = rho_squared
    weights[layout.decrease.entry_that_cancels_minus_f(b)] = 1
    # The lower bound of V(now) contains `f_a`.
    weights[layout.bound.entry_that_cancels_plus_f(a)] = 1
    return weights


def _cycles_through_optimum(layout: _WeightLayout) -> Iterator[list[int]]:
    """Yield the indices of each cycle that visits the optimum and one or two points of the same block."""
    for block in (layout.decrease, layout.bound):
        for a, b in product(block.points, repeat=2):
            yield [block.optimum, a] if a == b else [block.optimum, a, b]


def _cycle_weights(size: int, cycle: list[int]) -> Array:
    """Return a square matrix with 1 at each step of a cycle. `[2, 0, 1]` has the steps (2, 0), (0, 1) and (1, 2)."""
    weights = np.zeros((size, size), object)
    for step in pairwise([*cycle, cycle[0]]):
        weights[step] = 1
    return weights
