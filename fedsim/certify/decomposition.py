"""Decomposition of a recursion over n nodes into two small ones: for the mean of the nodes, and for their disagreement.

A symmetric doubly stochastic matrix preserves the mean. In each direction of disagreement, it is a multiplication by
one of its other eigenvalues. Both recursions are reduced to their minimal size in exact arithmetic: states that no
starting point reaches and states that never influence the model are removed. An example of the first type is the
difference between the sums of all trackers and of all gradients.

An operator is a step such as a gradient, a mixing or a compression error. Its `kind` names that step. The results of
the operators are the inputs of a recursion. Every quantity is a row of coefficients over the columns (states, inputs).
This includes an operator's `argument`, and its result, which is called `value`.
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

    def in_coordinates(self, old_from_new: Exact, transition: Exact) -> ExactRecursion:
        """Return the recursion in new coordinates for its states and inputs. `transition` is already in these."""
        return ExactRecursion(
            transition,
            self.output @ old_from_new,
            tuple(o.in_coordinates(old_from_new) for o in self.operators),
            self.tolerance,
        )


def split(first: Recursion, later: Recursion, spectrum: dict[str, Interval]) -> tuple[ExactRecursion, ExactRecursion]:
    """Return the recursion of the nodes' mean, and that of their disagreement (the deviation from the mean).

    Args:
        first: the recursion of the first rounds, which leads from x0 to the state on which `later` acts.
        later: the recursion of every later round.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
    """
    return _recursion_of_mean(first, later), _recursion_of_disagreement(first, later, spectrum)


def _recursion_of_mean(first: Recursion, later: Recursion) -> ExactRecursion:
    """Return the minimal recursion of the nodes' mean, from those of the first and of the later rounds."""
    # On the mean, communication only multiplies by a known factor, so these operators can be eliminated.
    factor_by_kind = {"W": 1, "mean": 1, "laplacian": 0}
    # The elimination can also drop states that are known to be 0. The mean has none, so both masks are all False.
    mask_of_x0 = np.array([False])  # x0 is the only state before the first rounds
    mask_of_states = np.zeros_like(later.is_shared)  # one False for each state of the later rounds
    return _minimal_recursion(
        _without_known_operators(first, factor_by_kind, zero_before=mask_of_x0, zero_after=mask_of_states),
        _without_known_operators(later, factor_by_kind, zero_before=mask_of_states, zero_after=mask_of_states),
    )


def _recursion_of_disagreement(first: Recursion, later: Recursion, spectrum: dict[str, Interval]) -> ExactRecursion:
    """Return the recursion of the nodes' deviations from their mean, with as few states as possible.

    `first` describes the first rounds together, and `later` each round after them. `spectrum` has the interval of the
    eigenvalues of each mixing matrix, by its name.
    """
    # An operator is known, and can be eliminated, if it only multiplies the disagreement by a number. For a matrix with
    # a single eigenvalue, that is the eigenvalue. For the operator "mean", which averages over all nodes, it is 0.
    single_eigenvalues = {matrix_name: low for matrix_name, (low, high) in spectrum.items() if low == high}
    factor_by_kind = {"mean": 0} | single_eigenvalues
    # `is_shared` marks the states that are equal on all nodes when a recursion starts. Their disagreement is 0.
    zero_at_start = first.is_shared
    zero_in_between = later.is_shared
    return _minimal_recursion(
        _without_known_operators(first, factor_by_kind, zero_before=zero_at_start, zero_after=zero_in_between),
        _without_known_operators(later, factor_by_kind, zero_before=zero_in_between, zero_after=zero_in_between),
    )


def _without_known_operators(
    recursion: Recursion,
    factor_by_kind: Mapping[str, Fraction | int],
    zero_before: NDArray[np.bool_],
    zero_after: NDArray[np.bool_],
) -> ExactRecursion:
    """Return a recursion in exact fractions, with the results of known operators substituted.

    Args:
        recursion: the recursion in floats.
        factor_by_kind: the known operators, which only multiply their argument. With `{"W": 1}`, mixing does nothing.
        zero_before: mask of the states that are 0 before the rounds.
        zero_after: mask of the states that are 0 after the rounds.
    """
    exact = _in_fractions(recursion)
    # The rows of the transition are the states after the rounds, and its columns are the quantities before them.
    exact.transition[zero_after] = 0
    # Only the columns change: from (states, all results) to (states, unknown results). Multiplying a row by
    # `old_from_new` replaces the known results by their formulas, and the states `zero_before` by 0.
    old_from_new = _substitution(recursion.n_states, exact.operators, factor_by_kind, is_zero_state=zero_before)
    new_transition = exact.transition @ old_from_new
    unknown_operators = tuple(operator for operator in exact.operators if operator.kind not in factor_by_kind)
    # `in_coordinates` converts the remaining rows in the same way: those of the output and of the operators.
    return replace(exact, operators=unknown_operators).in_coordinates(old_from_new, new_transition)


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


def _substitution(
    n_states: int,
    operators: tuple[Operator, ...],
    factor_by_kind: Mapping[str, Fraction | int],
    is_zero_state: NDArray[np.bool_],
) -> Exact:
    """Return a matrix that expresses each state and each operator's result by the states and the unknown results.

    Its rows are (states, all results), and its columns are (states, unknown results). A result is known if its
    operator's kind is in `factor_by_kind`. It is then this factor times the operator's argument.
    """
    unknown_places = [place for place, operator in enumerate(operators) if operator.kind not in factor_by_kind]
    matrix = zeros(n_states + len(operators), n_states + len(unknown_places))
    # States and unknown results stay as they are, except for the states that are always 0.
    matrix[:n_states, :n_states] = identity(n_states)
    matrix[np.flatnonzero(is_zero_state)] = 0
    for column, place in enumerate(unknown_places, start=n_states):
        row = n_states + place
        matrix[row, column] = 1
    # An argument has a coefficient for each row of the matrix, so `argument @ matrix` expresses it by the columns. It
    # depends only on states and earlier results, so the rows that are not filled yet have the coefficient 0.
    for row, operator in enumerate(operators, start=n_states):
        if operator.kind in factor_by_kind:
            matrix[row] = factor_by_kind[operator.kind] * (operator.argument @ matrix)
    return matrix


def _minimal_recursion(first: ExactRecursion, later: ExactRecursion) -> ExactRecursion:
    """Return the recursion of the `later` rounds with as few states and inputs as possible.

    `first` leads from x0 to the state where `later` begins. The result only has states that can be reached from there,
    and that influence an operator or the output. Its `tied_pairs` are the states u and v that always satisfy `v = W u`.
    """
    tolerance = max(first.tolerance, later.tolerance)
    first = _without_zero_inputs(first)
    starts = first.transition  # Its columns span the states at which the later rounds can begin.
    # The states shrink in two steps: original -> reachable -> minimal. A matrix `a_from_b` converts b to a.
    reachable, original_from_reachable = _reachable_part(later, starts, tolerance)
    minimal, minimal_from_reachable = _observable_part(reachable, tolerance)

    # The search for tied pairs needs the starts in minimal states, so they take the same two steps. The first step
    # solves `original_from_reachable @ reachable_starts = starts`, which is possible because starts are reachable.
    reachable_starts = _existing_solution(original_from_reachable, starts, tolerance)
    minimal_starts = minimal_from_reachable @ reachable_starts
    minimal_first = replace(first, transition=minimal_starts)
    return replace(minimal, tied_pairs=tuple(_pairs_tied_by_mixing(minimal_first, minimal)))


def _without_zero_inputs(first: ExactRecursion) -> ExactRecursion:
    """Return the recursion of the first rounds without the inputs (results of operators) that are 0 for every x0.

    Its only state is x0, so its columns are `[x0, inputs]`.
    """
    any_x0 = identity(1)  # a basis of the whole state space
    is_nonzero_input = _nonzero_inputs(first, state_basis=any_x0)
    is_kept_column = np.concatenate([[True], is_nonzero_input])
    column_selection = identity(len(is_kept_column))[:, is_kept_column]
    # `in_coordinates` selects the columns of the output and the operators, but expects a finished transition.
    return first.in_coordinates(old_from_new=column_selection, transition=first.transition[:, is_kept_column])


def _reachable_part(recursion: ExactRecursion, starts: Exact, tolerance: Fraction) -> tuple[ExactRecursion, Exact]:
    """Keep the states that rounds reach from the columns `starts`, and the inputs that can differ from 0.

    Returns:
        The smaller recursion, and the basis `[old states, new states]` of its states.
    """
    basis, is_nonzero_input = _reachable_states_and_inputs(recursion, starts, tolerance)
    input_selection = identity(len(is_nonzero_input))[:, is_nonzero_input]
    old_from_new = _block_diagonal(basis, input_selection)
    # The new transition solves `basis @ next_in_basis = transition @ old_from_new`.
    next_in_basis = _existing_solution(basis, recursion.transition @ old_from_new, tolerance)
    return recursion.in_coordinates(old_from_new, next_in_basis), basis


def _observable_part(recursion: ExactRecursion, tolerance: Fraction) -> tuple[ExactRecursion, Exact]:
    """Keep the states that influence an operator or the output, and all inputs.

    Returns:
        The smaller recursion, and the matrix `[new states, old states]` that gives its states.
    """
    projection = _observable_rows(recursion, tolerance)  # [new states, old states]
    # Old states with the same projection behave alike, so any right inverse can lead back to the old states.
    right_inverse = _existing_solution(projection, identity(len(projection)), tolerance)  # [old states, new states]
    old_from_new = _block_diagonal(right_inverse, identity(recursion.n_inputs))
    reduced_transition = projection @ recursion.transition @ old_from_new
    return recursion.in_coordinates(old_from_new, reduced_transition), projection


def _reachable_states_and_inputs(
    recursion: ExactRecursion, starts: Exact, tolerance: Fraction
) -> tuple[Exact, NDArray[np.bool_]]:
    """Return a basis of the states that rounds reach from the columns `starts`, and which inputs can be nonzero.

    `recursion.transition` maps the states and the inputs of a round to the next states. Numbers below `tolerance` count
    as 0.
    """
    from_states, from_inputs = np.hsplit(recursion.transition, [recursion.n_states])
    space = invariant_space(from_states, starts, tolerance)
    is_nonzero_input = _nonzero_inputs(recursion, space)
    if len(is_nonzero_input) == 0:  # The round has no inputs.
        return space, is_nonzero_input
    # Nonzero inputs enlarge the space, and a larger space can make further inputs nonzero. Repeat until none is new.
    while True:
        space = invariant_space(from_states, np.hstack([space, from_inputs[:, is_nonzero_input]]), tolerance)
        was_nonzero_input = is_nonzero_input
        is_nonzero_input = _nonzero_inputs(recursion, space)
        if np.array_equal(was_nonzero_input, is_nonzero_input):
            return space, is_nonzero_input


def _observable_rows(recursion: ExactRecursion, tolerance: Fraction) -> Exact:
    """Return rows that span the states that an operator or the output can see, now or in a later round.

    With the rows C that they read and the transition A, this is the span of `C, C A, C A^2, ...`. Numbers below
    `tolerance` are rounding errors, and count as 0.
    """
    operator_rows = [row for operator in recursion.operators for row in (operator.argument, operator.value)]
    seen = np.stack([recursion.output, *operator_rows])
    # The columns of the states come before those of the inputs.
    transition = recursion.transition[:, : recursion.n_states]
    seen_states = seen[:, : recursion.n_states]
    # `invariant_space` works with columns, so the rows are transposed and back.
    columns = invariant_space(transition.T, seen_states.T, tolerance)
    return columns.T


def _pairs_tied_by_mixing(first: ExactRecursion, later: ExactRecursion) -> Iterator[Operator]:
    """Yield each pair (u, v) that always satisfies `v = W u`, as an `Operator` with the argument u and the value v.

    u and v are linear combinations of the states. W stands for the mixing matrix or the Laplacian. For example, a
    method such as LEAD may add a vector z to u in every round, and `W z` to v.

    The relation follows by induction from two conditions:

    1. After the `first` rounds, u is a combination of arguments of W, and v the same combination of their results.
    2. The same is true for the changes of u and v in a `later` round.
    """
    n_states, n_states_and_inputs = later.transition.shape
    state_rows = identity(n_states_and_inputs)[:n_states]  # each state as a row over (states, inputs)
    change_in_later_round = later.transition - state_rows
    value_after_first_rounds = first.transition
    # Both conditions are solved at once, with the columns `[condition 2 | condition 1]`. The value after the first
    # rounds counts as a change from 0.
    changes = np.hstack([change_in_later_round, value_after_first_rounds])
    for kind in ("W", "laplacian"):
        later_arguments, later_values = _rows_of_operators(later, kind)
        if len(later_arguments) == 0:
            continue
        first_arguments, first_values = _rows_of_operators(first, kind)
        # Each condition has its own uses of W, with their own weights, so these rows only fill its own columns.
        arguments = _block_diagonal(later_arguments, first_arguments)
        values = _block_diagonal(later_values, first_values)
        # The weights satisfy `u_weights @ changes = c @ arguments` and `v_weights @ changes = c @ values`, for some c.
        for u_weights, v_weights in _matching_combinations(changes, arguments, values, later.tolerance):
            yield Operator(kind, argument=u_weights @ state_rows, value=v_weights @ state_rows)


def _matching_combinations(
    changes: Exact, arguments: Exact, values: Exact, tolerance: Fraction
) -> Iterator[tuple[Exact, Exact]]:
    """Yield pairs (a, b) of weights of the states, such that the change of combination b is W times that of a.

    A row of `changes` says how one state changes. `arguments` and `values` have a row for each use of a mixing matrix
    W: a vector z, and `W z`. All three have the same columns.

    A pair qualifies if some weights c satisfy `a @ changes = c @ arguments` and `b @ changes = c @ values`. The yielded
    pairs span all such pairs. Numbers below `tolerance` count as 0.
    """
    n_states = len(changes)
    # Both conditions together are `[a, b, c] @ equations = 0`, with these rows of blocks:
    #     a: [ changes,    0      ]
    #     b: [ 0,          changes]
    #     c: [-arguments, -values ]
    equations = np.vstack([_block_diagonal(changes, changes), -np.hstack([arguments, values])])
    for solution in null_space(equations.T, tolerance).T:
        a, b, _c = np.split(solution, [n_states, 2 * n_states])
        yield a, b


def _rows_of_operators(recursion: ExactRecursion, kind: str) -> tuple[Exact, Exact]:
    """Return the arguments and the values of the operators of one kind, without those whose value is always 0."""
    operators = [operator for operator in recursion.operators if operator.kind == kind and operator.value.any()]
    return np.array([operator.argument for operator in operators]), np.array([operator.value for operator in operators])


def _nonzero_inputs(recursion: ExactRecursion, state_basis: Exact) -> NDArray[np.bool_]:
    """Return for each input whether it can be nonzero, if the state is in the span of `state_basis`.

    Each input is the result of one operator. Gradients and compression errors can always be nonzero. Mixing and
    subgradients need a nonzero argument. For a subgradient, think of the disagreement, where 0 means equal on all
    nodes: nodes that pass the same point to a prox get the same result.
    """
    n_operators = len(recursion.operators)
    # This matrix converts a row over (states, inputs) into a row over (basis vectors, inputs).
    to_basis = _block_diagonal(state_basis, identity(n_operators))
    is_nonzero_basis_vector = np.ones(state_basis.shape[1], bool)  # the state may contain any of them
    is_nonzero = np.zeros(n_operators, bool)
    for place, operator in enumerate(recursion.operators):
        # An argument depends only on the state and on earlier inputs, which are already decided.
        nonzero_columns = np.concatenate([is_nonzero_basis_vector, is_nonzero])
        argument_coefficients = (operator.argument @ to_basis)[nonzero_columns]
        has_nonzero_argument = (abs(argument_coefficients) > recursion.tolerance).any()
        is_nonzero[place] = operator.kind in ("gradient", "error") or has_nonzero_argument
    return is_nonzero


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


def rests_at_optimum(
    mean: ExactRecursion, disagreement: ExactRecursion, spectrum: dict[str, Interval], matrices_may_change: bool
) -> bool:
    """Return whether the minimiser is a fixed point for all possible gradients of the nodes at this point.

    `mean` and `disagreement` are the recursions of the nodes' mean and of their disagreement. `spectrum` has the range
    of the eigenvalues of each matrix.
    """
    return _mean_stays_at_optimum(mean) and _nodes_can_agree(disagreement, spectrum, matrices_may_change)


def _mean_stays_at_optimum(mean: ExactRecursion) -> bool:
    """Return whether every optimum is a fixed point of the recursion of the nodes' mean.

    The recursion treats all coordinates alike, so an optimum is three numbers (point, gradient, subgradient) with
    `gradient + subgradient = 0`. Each such triple is a combination of (1, 0, 0) and (0, -1, 1). The recursion is
    linear, so it is enough to test these two. Without a composite term, only the first one occurs.
    """
    # The recursion of the mean contains no mixing matrices, so it needs no eigenvalues.
    if not _has_fixed_point(mean, point=1, gradient=0, subgradient=0, eigenvalues={}):
        return False
    has_composite = any(operator.kind == "subgradient" for operator in mean.operators)
    return not has_composite or _has_fixed_point(mean, point=0, gradient=-1, subgradient=1, eigenvalues={})


def _nodes_can_agree(disagreement: ExactRecursion, spectrum: dict[str, Interval], matrices_may_change: bool) -> bool:
    """Return whether there is a fixed point with equal models, although the nodes' gradients differ.

    The recursion describes deviations from the nodes' mean. Equal models are `point=0`, and equal subgradients of the
    composite term are `subgradient=0`. The recursion is linear, so `gradient=1` stands for any nonzero deviation.
    """
    if matrices_may_change:  # one fixed point must fit all matrices, so no eigenvalue may be assumed
        return _has_fixed_point(disagreement, point=0, gradient=1, subgradient=0, eigenvalues={})

    # The fixed point may depend on the eigenvalues. It exists if certain polynomials in them are 0. A polynomial is
    # either 0 everywhere or has few roots, so testing enough samples covers the whole spectrum.
    samples = _sample_eigenvalues(disagreement, spectrum)
    return all(
        _has_fixed_point(disagreement, point=0, gradient=1, subgradient=0, eigenvalues=sample) for sample in samples
    )


def _sample_eigenvalues(recursion: ExactRecursion, spectrum: dict[str, Interval]) -> Iterator[dict[str, Fraction]]:
    """Yield enough eigenvalues to test for a fixed point in all of `spectrum`, as `{name of the matrix: eigenvalue}`.

    A fixed point exists if certain determinants are 0. These are polynomials in the eigenvalues. A polynomial that is
    0 at `degree + 1` values is 0 in the whole interval, so a grid with that many values for each matrix is enough.
    """
    # The kind of an operator that applies a matrix is the name of this matrix, such as "W".
    used_names = {operator.kind for operator in recursion.operators}
    matrix_names = [name for name in spectrum if name in used_names]
    # Each operator gives at most one equation `value = eigenvalue * argument`. So does each tied pair, which is two
    # combinations of states with `v = W u`. Each such row raises the degree of a determinant by at most 1.
    max_degree = len(recursion.operators) + len(recursion.tied_pairs)
    n_samples = max_degree + 1
    grids = []
    for name in matrix_names:
        low, high = spectrum[name]
        grids.append([low + (high - low) * Fraction(k, n_samples) for k in range(n_samples)])
    for eigenvalues in itertools.product(*grids):
        yield dict(zip(matrix_names, eigenvalues, strict=True))


def _has_fixed_point(
    recursion: ExactRecursion, point: int, gradient: int, subgradient: int, eigenvalues: dict[str, Fraction]
) -> bool:
    """Return whether a recursion has a fixed point at which the model, gradient and subgradient have given values.

    `point`, `gradient` and `subgradient` are these values. The recursion treats all coordinates alike, so one number
    stands for each vector. `eigenvalues` has the number by which a matrix multiplies its argument. Its keys are
    operator kinds, such as "W".
    """
    # An equation `(row, value)` means `row @ (states, results of operators) = value`.
    state_changes = recursion.transition - identity(recursion.transition.shape[1])[: recursion.n_states]
    equations: list[tuple[Exact, int]] = [(change, 0) for change in state_changes]
    equations.append((recursion.output, point))
    # A tied pair is two combinations of states with `v = W u`. It gives the same equation as an operator W.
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
