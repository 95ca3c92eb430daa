"""Decomposition of a recursion over n nodes into two small ones: for the mean of the nodes, and for their disagreement.

A symmetric doubly stochastic matrix preserves the mean. In each direction of disagreement, it is a multiplication by
one of its other eigenvalues. Both recursions are reduced to their minimal size in exact arithmetic: states that no
starting point reaches and states that never influence the model are removed. An example of the first type is the
difference between the sums of all trackers and of all gradients.

An operator is a step such as a gradient, a mixing or a compression error. Its `kind` names that step. The results of
the operators are the inputs of a recursion. Every quantity is a row of coefficients over the columns (states, inputs).
This includes an operator's `argument`, and its result, which is called `value`. For example, gradient descent has the
state x and the input g. Its transition `x - 0.1 g` is the row `[1, -0.1]`.

A tied pair consists of two combinations u and v of the states that always satisfy `v = W u`.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np
from numpy.typing import NDArray

from fedsim.certify.exact import (
    Exact,
    exactly,
    fractions,
    identity,
    intended_fraction,
    invariant_space,
    null_space,
    solve,
    zeros,
)
from fedsim.certify.recursion import Operator, Recursion

Interval = tuple[Fraction, Fraction]


@dataclass(frozen=True, eq=False)
class ExactRecursion:
    """A recursion `s+ = transition [s; a]` with `p` states s and `m` inputs a. All rows are `[p + m]`, in fractions.

    Attributes:
        transition: `[p, p + m]`, the matrix of the recursion.
        output: the model after the round.
        operators: the relations between inputs and states, except those of the network that are known exactly in this
            direction. If the input of an operator is always 0, its rows are 0.
        tolerance: magnitude below which numbers count as 0, if coefficients had to be rounded.
        tied_pairs: pairs of states for which one is the mixing matrix times the other, as long as the matrix is
            constant.
    """

    transition: Exact
    output: Exact
    operators: tuple[Operator, ...]
    tolerance: Fraction
    tied_pairs: tuple[Operator, ...] = ()

    @property
    def n_states(self) -> int:
        """Number of states."""
        return len(self.transition)

    @property
    def n_inputs(self) -> int:
        """Number of inputs, which are the results of operators in one round."""
        return self.transition.shape[1] - self.n_states

    @property
    def states(self) -> Exact:
        """Each state as a row. Two states and one input give `[[1, 0, 0], [0, 1, 0]]`."""
        return identity(self.n_states + self.n_inputs)[: self.n_states]

    def substituted(self, old_from_new: Exact) -> ExactRecursion:
        """Return a recursion that reads new states and inputs, given `old (states, inputs) = old_from_new @ new ones`.

        The transition keeps its rows, so it still computes the old states. The result has no tied pairs.
        """
        return ExactRecursion(
            transition=self.transition @ old_from_new,
            output=self.output @ old_from_new,
            operators=tuple(operator.in_coordinates(old_from_new) for operator in self.operators),
            tolerance=self.tolerance,
        )


def split(first: Recursion, later: Recursion, spectrum: dict[str, Interval]) -> tuple[ExactRecursion, ExactRecursion]:
    """Return the recursion of the nodes' mean, and that of their disagreement (the deviation from the mean).

    Args:
        first: the recursion of the first rounds, which leads from x0 to the state on which `later` acts.
        later: the recursion of every later round.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
    """
    # On the mean, communication only multiplies by a known factor, so these operators can be eliminated.
    factors = {"W": 1, "mean": 1, "laplacian": 0}
    mean = _minimal_recursion(_without_known_operators(first, factors), _without_known_operators(later, factors))

    # Averaging multiplies the deviations by 0. A matrix with a single eigenvalue multiplies them by that eigenvalue.
    factors = {"mean": 0} | {matrix: low for matrix, (low, high) in spectrum.items() if low == high}
    # A shared state is equal on all nodes, so its deviation is 0. Both recursions end in the states of `later`.
    disagreement = _minimal_recursion(
        _with_zero_states(_without_known_operators(first, factors), at_start=first.is_shared, at_end=later.is_shared),
        _with_zero_states(_without_known_operators(later, factors), at_start=later.is_shared, at_end=later.is_shared),
    )
    return mean, disagreement


def rests_at_optimum(
    mean: ExactRecursion, disagreement: ExactRecursion, spectrum: dict[str, Interval], matrices_may_change: bool
) -> bool:
    """Return whether a method has a fixed point at which the model of every node is the minimiser.

    This needs two things. The mean model must stay at the minimiser. The nodes must also keep equal models, although
    their own gradients at the minimiser differ.

    Args:
        mean: the recursion of the nodes' mean.
        disagreement: the recursion of their deviations from the mean.
        spectrum: the interval of the eigenvalues of the mixing matrix "W" and of the "laplacian", by these names.
        matrices_may_change: whether every round may use another mixing matrix or Laplacian.
    """
    # The recursions are linear, so a test with the number 1 covers all values, and two tests cover their sums. For the
    # mean, the optimum can be any point, and the gradient is 0 there.
    if not _has_fixed_point(mean, point=1, gradient=0, subgradient=0, eigenvalues={}):
        return False
    # With a composite term, the gradient can also be nonzero. A subgradient of that term then cancels it.
    has_composite = any(operator.kind == "subgradient" for operator in mean.operators)
    if has_composite and not _has_fixed_point(mean, point=0, gradient=-1, subgradient=1, eigenvalues={}):
        return False

    # The nodes' models and subgradients must not deviate from the mean, although their gradients do. With constant
    # matrices, each eigenvalue may have its own fixed point. Otherwise, one must fit all matrices: without eigenvalues,
    # the test demands that the nodes only mix vectors on which they already agree.
    samples = [{}] if matrices_may_change else _sample_eigenvalues(disagreement, spectrum)
    return all(
        _has_fixed_point(disagreement, point=0, gradient=1, subgradient=0, eigenvalues=sample) for sample in samples
    )


# Fixed points


def _has_fixed_point(
    recursion: ExactRecursion, point: int, gradient: int, subgradient: int, eigenvalues: dict[str, Fraction]
) -> bool:
    """Return whether a recursion has a fixed point at which the model, gradient and subgradient have given values.

    `point`, `gradient` and `subgradient` are these values. The recursion treats all coordinates alike, so one number
    stands for each vector. `eigenvalues` has the number by which a matrix multiplies its argument. Its keys are
    operator kinds, such as "W".
    """
    # An equation `(row, value)` means `row @ (states, results of operators) = value`.
    equations: list[tuple[Exact, int]] = [(change, 0) for change in recursion.transition - recursion.states]
    equations.append((recursion.output, point))
    # Tied pairs are operators, too. They say that one state is W times another one.
    for operator in (*recursion.operators, *recursion.tied_pairs):
        if operator.kind in eigenvalues:
            equations.append((operator.value - eigenvalues[operator.kind] * operator.argument, 0))
        elif operator.kind == "gradient":
            equations += [(operator.argument, point), (operator.value, gradient)]
        elif operator.kind == "subgradient":
            equations += [(operator.argument, point), (operator.value, subgradient)]
        else:
            # The operator is only known to map 0 to 0. So demand that case, which is sufficient for a fixed point.
            equations += [(operator.argument, 0), (operator.value, 0)]
    rows = np.stack([row for row, _ in equations])
    values = exactly([value for _, value in equations])
    return solve(rows, values[:, None], recursion.tolerance) is not None


def _sample_eigenvalues(recursion: ExactRecursion, spectrum: dict[str, Interval]) -> Iterator[dict[str, Fraction]]:
    """Yield enough eigenvalues to test for a fixed point in all of `spectrum`, as `{name of the matrix: eigenvalue}`.

    A fixed point solves a linear system, in which k equations contain an eigenvalue. The determinants that decide
    whether it has a solution are therefore polynomials of degree at most k. If such a polynomial is 0 at k + 1 values,
    it is 0 everywhere. So k + 1 samples for each matrix are enough.
    """
    # Each operator and each tied pair has at most one equation with an eigenvalue: `value = eigenvalue * argument`.
    n_samples = len(recursion.operators) + len(recursion.tied_pairs) + 1
    used_kinds = {operator.kind for operator in recursion.operators}
    grids = {
        matrix: [low + (high - low) * Fraction(step, n_samples) for step in range(n_samples)]
        for matrix, (low, high) in spectrum.items()
        if matrix in used_kinds
    }
    for eigenvalues in itertools.product(*grids.values()):
        yield dict(zip(grids, eigenvalues, strict=True))


# Known operators and states


def _without_known_operators(recursion: Recursion, factor_by_kind: Mapping[str, Fraction | int]) -> ExactRecursion:
    """Return a recursion in exact fractions, without the operators that only multiply by a known factor.

    Their results are replaced by combinations of the states and inputs that remain. For example, with the state x, the
    inputs g and `W (x - g)`, and `factor_by_kind = {"W": 2}`, the substitution is:

                     x   g
        x          [ 1,  0]
        g          [ 0,  1]
        W (x - g)  [ 2, -2]
    """
    exact = _in_fractions(recursion)
    is_unknown = [operator.kind not in factor_by_kind for operator in exact.operators]
    substitution = _unit_columns(np.array([True] * recursion.n_states + is_unknown))
    for row, operator in enumerate(exact.operators, start=recursion.n_states):
        if operator.kind in factor_by_kind:
            # The argument is a combination of the rows above this one, which are finished.
            substitution[row] = factor_by_kind[operator.kind] * (operator.argument[:row] @ substitution[:row])
    unknown_operators = tuple(itertools.compress(exact.operators, is_unknown))
    return replace(exact, operators=unknown_operators).substituted(substitution)


def _in_fractions(recursion: Recursion) -> ExactRecursion:
    """Convert all coefficients of a recursion to fractions.

    They are converted as one matrix, so that they share `tolerance`, the magnitude below which numbers count as 0.
    """
    arguments = [operator.argument for operator in recursion.operators]
    values = [operator.value for operator in recursion.operators]
    rows, tolerance = fractions(np.vstack([recursion.transition, recursion.output, *arguments, *values]))

    # Take the rows apart again, in the same order.
    n_states = len(recursion.transition)
    transition, output, operator_rows = rows[:n_states], rows[n_states], rows[n_states + 1 :]
    exact_arguments, exact_values = operator_rows[: len(arguments)], operator_rows[len(arguments) :]
    operators = tuple(
        Operator(operator.kind, argument, value, delta=intended_fraction(operator.delta))
        for operator, argument, value in zip(recursion.operators, exact_arguments, exact_values, strict=True)
    )
    return ExactRecursion(transition, output, operators, tolerance)


def _with_zero_states(
    recursion: ExactRecursion, at_start: NDArray[np.bool_], at_end: NDArray[np.bool_]
) -> ExactRecursion:
    """Return a recursion in which some states are 0. The two masks mark them at the start and the end of its rounds."""
    substitution = identity(recursion.transition.shape[1])
    substitution[np.flatnonzero(at_start)] = 0
    result = recursion.substituted(substitution)
    result.transition[at_end] = 0
    return result


# The minimal realisation


def _minimal_recursion(first: ExactRecursion, later: ExactRecursion) -> ExactRecursion:
    """Return the recursion of the `later` rounds with as few states and inputs as possible, and with its tied pairs.

    A run applies `first` once to x0, and then `later` in every round. So `first` decides which states can occur.
    """
    tolerance = max(first.tolerance, later.tolerance)

    # 1. Drop the inputs of the first rounds that are 0 for every x0, which is their only state.
    is_nonzero_input = _nonzero_inputs(first, state_basis=identity(1))
    first = first.substituted(_unit_columns(np.concatenate([[True], is_nonzero_input])))

    # 2. Keep the subspace of states that a run can reach, `old states = basis @ new states`, and the nonzero inputs.
    basis, is_nonzero_input = _reachable_states_and_inputs(later, starts=first.transition, tolerance=tolerance)
    later = later.substituted(_block_diagonal(basis, _unit_columns(is_nonzero_input)))
    first = replace(first, transition=_existing_solution(basis, first.transition, tolerance))
    later = replace(later, transition=_existing_solution(basis, later.transition, tolerance))

    # 3. Keep the states that an operator or the output sees, now or later: `new states = projection @ old states`.
    # With the rows C that they read and the transition A, the projection's rows span `C, C A, C A^2, ...`.
    operator_rows = [row for operator in later.operators for row in (operator.argument, operator.value)]
    C = np.stack([later.output, *operator_rows])[:, : later.n_states]
    A = later.transition[:, : later.n_states]
    projection = invariant_space(A.T, C.T, tolerance).T
    # The part that the projection drops influences nothing, so any right inverse leads back to the old states.
    old_from_new = _existing_solution(projection, identity(len(projection)), tolerance)
    later = later.substituted(_block_diagonal(old_from_new, identity(later.n_inputs)))
    first = replace(first, transition=projection @ first.transition)
    later = replace(later, transition=projection @ later.transition)

    return replace(later, tied_pairs=tuple(_pairs_tied_by_mixing(first, later)))


def _reachable_states_and_inputs(
    recursion: ExactRecursion, starts: Exact, tolerance: Fraction
) -> tuple[Exact, NDArray[np.bool_]]:
    """Return a basis of the states that rounds reach from the columns of `starts`, and a mask of the nonzero inputs.

    A round computes `A @ states + B @ inputs`. The two results depend on each other. An input such as `W x` can only be
    nonzero if the rounds reach a nonzero x. In turn, a nonzero input makes its column of B reachable.
    """
    A, B = np.hsplit(recursion.transition, [recursion.n_states])
    reachable = invariant_space(A, starts, tolerance)  # the span of starts, A starts, A^2 starts, ...
    is_nonzero_input = _nonzero_inputs(recursion, reachable)
    if len(is_nonzero_input) == 0:  # The round has no inputs.
        return reachable, is_nonzero_input
    # Update both in turn, until no further input becomes nonzero.
    while True:
        reachable = invariant_space(A, np.hstack([reachable, B[:, is_nonzero_input]]), tolerance)
        was_nonzero_input = is_nonzero_input
        is_nonzero_input = _nonzero_inputs(recursion, reachable)
        if np.array_equal(was_nonzero_input, is_nonzero_input):
            return reachable, is_nonzero_input


def _nonzero_inputs(recursion: ExactRecursion, state_basis: Exact) -> NDArray[np.bool_]:
    """Return for each input whether it can be nonzero, if the state is in the span of the columns of `state_basis`.

    Each input is the result of one operator. A gradient or a compression error can always be nonzero. Mixing needs a
    nonzero argument. So does a subgradient: if the arguments of a prox do not differ between the nodes, neither do its
    results.
    """
    n_states = len(state_basis)
    is_nonzero = np.zeros(len(recursion.operators), bool)
    # An argument is computed from the states and from earlier inputs, so the inputs can be decided in their order.
    for place, operator in enumerate(recursion.operators):
        state_coefficients, input_coefficients = np.split(operator.argument, [n_states])
        contributions: Exact = np.concatenate([state_coefficients @ state_basis, input_coefficients[is_nonzero]])
        has_nonzero_argument = any(abs(part) > recursion.tolerance for part in contributions)
        is_nonzero[place] = operator.kind in ("gradient", "error") or has_nonzero_argument
    return is_nonzero


def _pairs_tied_by_mixing(first: ExactRecursion, later: ExactRecursion) -> Iterator[Operator]:
    """Yield pairs (u, v) that span all with `v = W u`, each as an `Operator` with the argument u and the value v.

    u and v are linear combinations of the states, and W is the mixing matrix or the Laplacian. If both start at 0, and
    v gains `W z` whenever u gains a vector z, then `v = W u` holds for ever. LEAD is a method with such a pair.

    The rounds multiply some `arguments` by W, which gives the `values`. So the weights a of u and b of v must satisfy,
    with some further weights c:

        a @ changes = c @ arguments    (this is z)
        b @ changes = c @ values       (this is W z)
    """
    # A row says what one state gains: in a later round (left columns), and in the first rounds (right columns).
    changes = np.hstack([later.transition - later.states, first.transition])
    zero = zeros(*changes.shape)
    for kind in ("W", "laplacian"):
        later_arguments, later_values = _rows_of_operators(later, kind)
        if len(later_arguments) == 0:
            continue
        first_arguments, first_values = _rows_of_operators(first, kind)
        arguments = _block_diagonal(later_arguments, first_arguments)
        values = _block_diagonal(later_values, first_values)
        equations = np.block([[changes.T, zero.T, -arguments.T], [zero.T, changes.T, -values.T]])
        for solution in null_space(equations, later.tolerance).T:
            a, b, _c = np.split(solution, [later.n_states, 2 * later.n_states])
            yield Operator(kind, argument=a @ later.states, value=b @ later.states)


def _rows_of_operators(recursion: ExactRecursion, kind: str) -> tuple[Exact, Exact]:
    """Return the arguments and the values of the operators of one kind, without those whose value is always 0."""
    operators = [operator for operator in recursion.operators if operator.kind == kind and operator.value.any()]
    shape = len(operators), recursion.transition.shape[1]  # Without operators, the arrays would have no columns.
    arguments = np.array([operator.argument for operator in operators], dtype=object).reshape(shape)
    values = np.array([operator.value for operator in operators], dtype=object).reshape(shape)
    return arguments, values


def _unit_columns(is_kept: NDArray[np.bool_]) -> Exact:
    """Return the marked columns of the identity matrix. So `row @ result` has only the marked entries of a row."""
    return identity(len(is_kept))[:, is_kept]


def _existing_solution(matrix: Exact, right: Exact, tolerance: Fraction) -> Exact:
    """Return the solution of a linear system that must have one."""
    solution = solve(matrix, right, tolerance)
    assert solution is not None
    return solution


def _block_diagonal(upper: Exact, lower: Exact) -> Exact:
    """Return the block diagonal matrix of both."""
    matrix = zeros(len(upper) + len(lower), upper.shape[1] + lower.shape[1])
    matrix[: len(upper), : upper.shape[1]] = upper
    matrix[len(upper) :, upper.shape[1] :] = lower
    return matrix
