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

        The unknowns are the first state s0 and the inputs a0, a1, ... of each round. Inputs are the results of
        operators, such as gradients. A vector is stored as its row of coefficients, one for each unknown.

        With three rounds, the Lyapunov function gets `before = [s0, a0, a1]` and `after = [s1, a1, a2]`, where s1 is
        the second state.
        """
        n_states, n_inputs = recursion.n_states, recursion.n_inputs
        unknowns = identity(n_states + rounds * n_inputs)
        first_state, inputs = unknowns[:n_states], unknowns[n_states:]

        state = first_state
        second_state = unknowns[:0]  # stays empty without rounds
        operators_by_round = []
        for k in range(rounds):
            inputs_of_round = inputs[k * n_inputs : (k + 1) * n_inputs]
            state_and_inputs = np.vstack([state, inputs_of_round])
            operators = recursion.operators
            state = recursion.transition @ state_and_inputs
            if k == 0:
                # A tied pair is two components u and v of the state with `v = W u`. It counts as one more mixing step.
                # Only s0 needs it: for later states, the relation follows from the recursion.
                operators = (*operators, *recursion.tied_pairs)
                second_state = state
            operators_by_round.append(tuple(operator.in_coordinates(state_and_inputs) for operator in operators))

        before = unknowns[: len(unknowns) - n_inputs]  # without the inputs of the last round
        after = np.vstack([second_state, inputs[n_inputs:]])  # without the inputs of the first round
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
_MEAN_DECREASE, _DISAGREEMENT_DECREASE, _MEAN_BOUND, _DISAGREEMENT_BOUND = range(4)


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
        """Return the inequalities for a `V` that includes `memory` past rounds."""
        # The decrease involves the current round, too. The order is that of the numbers of the inequalities.
        mean_decrease = Unrolled.of(mean, memory + 1)
        disagreement_decrease = Unrolled.of(disagreement, memory + 1)
        mean_bound = Unrolled.of(mean, memory)
        disagreement_bound = Unrolled.of(disagreement, memory)
        return cls(assumptions, (mean_decrease, disagreement_decrease, mean_bound, disagreement_bound))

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

        The unknowns are the matrices of the Lyapunov function V, and the weights of known facts such as convexity. Each
        is a `Multiplier`, which also says what the unknown adds to each of the four inequalities.
        """
        rho_squared = (1 - speed) ** 2
        # The nodes' mean and their disagreement each have a separate V.
        for decrease, bound in ((_MEAN_DECREASE, _MEAN_BOUND), (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND)):
            yield self._matrix_of_lyapunov(decrease, bound, rho_squared)
        # They share the weights of the facts about convexity and compression.
        yield from self._convexity_multipliers(
            "gradient", smooth_convexity(self.assumptions.L, self.assumptions.mu), rho_squared
        )
        yield from self._convexity_multipliers("subgradient", CONVEX, rho_squared)
        for mean, disagreement in ((_MEAN_DECREASE, _DISAGREEMENT_DECREASE), (_MEAN_BOUND, _DISAGREEMENT_BOUND)):
            yield from self._compression_multipliers(mean, disagreement)
        # Only the disagreement depends on the eigenvalues of the network.
        for inequality in (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND):
            for matrix_name, interval in self.assumptions.spectrum.items():
                yield from self._network_multipliers(inequality, matrix_name, interval)

    def _matrix_of_lyapunov(self, decrease_index: int, bound_index: int, rho_squared: Any) -> Multiplier:
        """Return the symmetric matrix P of the Lyapunov function `V = s' P s`, as an unknown for the solver.

        s has a state and the operators' results since then. P enters two inequalities, whose indices are given: the
        decrease `V(next) <= rho_squared V(now)`, and the lower bound of V.
        """
        decrease = self.unrolled_rounds[decrease_index]  # `unrolled_rounds` has one entry for each inequality.
        length_of_s = len(decrease.before)  # `before` is s before the round, and `after` is s after it.
        forms = {decrease_index: _decrease_form(decrease, rho_squared), bound_index: lambda P: P}
        # P needs no constraint of its own ("free"), because the lower bound keeps V positive.
        return Multiplier(basis=symmetric_basis(length_of_s), cone="free", forms=forms)

    def _compression_multipliers(self, mean_inequality: int, disagreement_inequality: int) -> Iterator[Multiplier]:
        """Yield an unknown positive weight for the bound on each compression error.

        The bound holds for the sum over the nodes. So the same weight enters the inequality of the nodes' mean and that
        of their disagreement.
        """
        mean_rounds = self.unrolled_rounds[mean_inequality]
        disagreement_rounds = self.unrolled_rounds[disagreement_inequality]
        compressions = zip(mean_rounds.operators("error"), disagreement_rounds.operators("error"), strict=True)
        for of_mean, of_disagreement in compressions:
            forms = {
                mean_inequality: error_bound_form(of_mean),
                disagreement_inequality: error_bound_form(of_disagreement),
            }
            yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

    def _convexity_multipliers(self, kind: str, factors: ConvexityFactors, rho_squared: Any) -> Iterator[Multiplier]:
        """Yield the unknown positive weights of the convexity inequalities, for "gradient" or "subgradient" (`kind`).

        Each `Multiplier` is one matrix of weights for pairs of points. Its `basis` spans the allowed matrices, and its
        `forms` turn a matrix into terms of the proof's four inequalities.
        """
        n_points = len(self.unrolled_rounds[_MEAN_DECREASE].operators(kind))
        n_past_points = len(self.unrolled_rounds[_MEAN_BOUND].operators(kind))
        forms = self._convexity_forms(kind, factors, n_points)

        if not self.assumptions.minimiser_is_fixed_point:
            # The proof compares two runs, and not a run with the minimiser. So V has no terms `f(x) - f(minimiser)`.
            yield Multiplier(_basis_without_function_values(n_points, n_past_points), cone="positive", forms=forms)
            return
        yield Multiplier(convexity_weight_basis(n_points, n_past_points, rho_squared), cone="positive", forms=forms)
        if kind == "subgradient":
            # All nodes have the same composite term, so its convexity also relates the points of different nodes.
            # That gives further inequalities, which only involve the disagreement.
            disagreement_forms = {
                inequality: forms[inequality] for inequality in (_DISAGREEMENT_DECREASE, _DISAGREEMENT_BOUND)
            }
            basis = _basis_without_function_values(n_points, n_past_points)
            yield Multiplier(basis, cone="positive", forms=disagreement_forms)

    def _convexity_forms(self, kind: str, factors: ConvexityFactors, n_points: int) -> dict[int, Form]:
        """Return the convexity terms of each of the four inequalities, as functions of one matrix of weights.

        `kind` is "gradient" or "subgradient", and `factors` are the constants of its convexity inequality. The matrix
        has two diagonal blocks: one for the decrease of V, which involves `n_points` points, and one for its lower
        bound. The mean and the disagreement use the same block.
        """
        decrease_size = n_points + 1  # The optimum is one more point.
        decrease_block = slice(0, decrease_size)
        bound_block = slice(decrease_size, None)
        block_by_inequality = {
            _MEAN_DECREASE: decrease_block,
            _DISAGREEMENT_DECREASE: decrease_block,
            _MEAN_BOUND: bound_block,
            _DISAGREEMENT_BOUND: bound_block,
        }
        forms = {}
        for inequality, block in block_by_inequality.items():
            points, gradients = self.unrolled_rounds[inequality].rows(kind)
            forms[inequality] = _on_diagonal_block(convexity_form(points, gradients, factors), block)
        return forms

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


def _on_diagonal_block(form: Form, block: slice) -> Form:
    """Return a form that applies `form` to one diagonal block of its matrix of weights."""
    return lambda weights: form(weights[..., block, block])


def convexity_weight_basis(n_points: int, n_past_points: int, rho_squared: Any) -> Array:
    """Return a basis of the matrices whose entry (a, b) weights the inequality `f_a >= f_b + ...` of convexity.

    The proof only checks quadratic forms, so all function values must cancel. In a cycle of inequalities, such as `f_a
    >= f_b + ...` plus `f_b >= f_a + ...`, they cancel each other. The other basis matrices cancel the function values
    that the Lyapunov function V contains.

    Args:
        n_points: number of points in the decrease of V, from the past rounds and the current one.
        n_past_points: number of points in the lower bound of V, from the past rounds only.
        rho_squared: the squared rate. None gives `_basis_without_function_values` instead.
    """
    if rho_squared is None:
        return _basis_without_function_values(n_points, n_past_points)
    size, blocks = _weight_layout(n_points, n_past_points)
    cycles = [_cycle_weights(size, optimum, a, b) for points, optimum in blocks for a, b in product(points, repeat=2)]
    for_values_in_v = [_weights_for_value_at(a, n_points, n_past_points, rho_squared) for a in range(n_past_points)]
    return np.array(cycles + for_values_in_v).reshape(-1, size, size)


def _basis_without_function_values(n_points: int, n_past_points: int) -> Array:
    """Return a basis of the weights of convexity inequalities that only compare each point with the optimum.

    Each matrix adds `f_a >= f_optimum + ...` and `f_optimum >= f_a + ...` for one point a, so both values cancel. The
    decrease of the Lyapunov function has `n_points` points, and its lower bound has `n_past_points`.
    """
    size, blocks = _weight_layout(n_points, n_past_points)
    cycles = [_cycle_weights(size, optimum, a, a) for points, optimum in blocks for a in points]
    return np.array(cycles).reshape(-1, size, size)


def _weight_layout(n_points: int, n_past_points: int) -> tuple[int, list[tuple[range, int]]]:
    """Return the size of a matrix of convexity weights, and the indices `(points, optimum)` of its two diagonal blocks.

    The first block is for the decrease of the Lyapunov function, and the second for its lower bound. For example, with
    2 points and 1 past point, the size is 5, and the blocks are `([0, 1], 2)` and `([3], 4)`.
    """
    size = n_points + n_past_points + 2
    optimum_of_decrease, optimum_of_bound = n_points, size - 1
    points_of_decrease = range(optimum_of_decrease)
    points_of_bound = range(optimum_of_decrease + 1, optimum_of_bound)
    return size, [(points_of_decrease, optimum_of_decrease), (points_of_bound, optimum_of_bound)]


def _weights_for_value_at(a: int, n_points: int, n_past_points: int, rho_squared: Any) -> Array:
    """Return the weights of convexity inequalities that cancel a term `f_a` of the Lyapunov function V.

    `f_a` is the function value at the past point a, and f is 0 at the optimum. Entry (i, j) weights the inequality `f_i
    >= f_j + ...`, which cancels `f_i - f_j`. So (a, optimum) cancels `f_a`, and (optimum, a) cancels `-f_a`.
    """
    size, (decrease_block, bound_block) = _weight_layout(n_points, n_past_points)
    weights = np.zeros((size, size), object)

    # The decrease `rho^2 V(now) - V(next)` contains rho^2 f at this point, minus f at the point one round later.
    points, optimum = decrease_block
    points_per_round = n_points - n_past_points  # `n_points` covers the past rounds and one more.
    weights[points[a], optimum] = rho_squared
    weights[optimum, points[a + points_per_round]] = 1

    # The lower bound of V contains f at this point once.
    points, optimum = bound_block
    weights[points[a], optimum] = 1
    return weights


def _cycle_weights(size: int, optimum: int, a: int, b: int) -> Array:
    """Return a matrix with 1 at each step (from, to) of the cycle optimum, a, b, optimum."""
    weights = np.zeros((size, size), object)
    weights[optimum, a] = 1
    weights[b, optimum] = 1
    if a != b:
        weights[a, b] = 1
    return weights
