"""Decomposition of a recursion over n nodes into two small ones: for the mean of the nodes, and for their disagreement.

A symmetric doubly stochastic matrix preserves the mean. In each direction of disagreement, it is a multiplication by
one of its other eigenvalues. Both recursions are reduced to their minimal size in exact arithmetic: states that no
starting point reaches and states that never influence the model are removed. An example of the first type is the
difference between the sums of all trackers and of all gradients.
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
    invariant_space,
    meant,
    null_space,
    solve,
    zeros,
)
from fedsim.certify.recursion import Operator, Recursion

Interval = tuple[Fraction, Fraction]


@dataclass(frozen=True, eq=False)
class Direction:
    """A recursion `s+ = next [s; a]` with `p` states s and `m` inputs a. All rows are `[p + m]`, in fractions.

    Attributes:
        next: `[p, p + m]`, the matrix of the recursion.
        output: the model after the round.
        operators: the relations between inputs and states, except those of the network that are known exactly in this
            direction. If the input of an operator is always 0, its rows are 0.
        noise: magnitude below which numbers count as 0, if coefficients had to be rounded.
        remembered: pairs of states for which one is the mixing matrix times the other, as long as the matrix is
            constant.
    """

    next: Exact
    output: Exact
    operators: tuple[Operator, ...]
    noise: Fraction
    remembered: tuple[Operator, ...] = ()

    @property
    def size(self) -> int:
        """Number of states."""
        return len(self.next)

    def over(self, old: Exact, following: Exact) -> Direction:
        """Return the recursion in new coordinates, with `(state, inputs) = old @ new` and the matrix `following`."""
        return Direction(following, self.output @ old, tuple(o.over(old) for o in self.operators), self.noise)


def split(first: Recursion, later: Recursion, spectrum: dict[str, Interval]) -> tuple[Direction, Direction]:
    """Return the recursion of the nodes' mean, and that of their disagreement (the deviation from the mean).

    Args:
        first: the recursion of the first rounds.
        later: the recursion of every later round.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
    """
    # These operators multiply the mean, or the disagreement, by a known number.
    mean_factors = {"W": 1, "mean": 1, "laplacian": 0}
    disagreement_factors = {"mean": 0} | {kind: low for kind, (low, high) in spectrum.items() if low == high}
    # States that all nodes share are 0 in the disagreement. In the mean, no state is known to be 0.
    no_states = np.zeros_like(later.shared)
    no_initial_states = no_states[:1]  # The first rounds start from the single state x0.
    mean = _minimal_recursion(
        _substituted(first, mean_factors, zero_before=no_initial_states, zero_after=no_states),
        _substituted(later, mean_factors, zero_before=no_states, zero_after=no_states),
    )
    disagreement = _minimal_recursion(
        _substituted(first, disagreement_factors, zero_before=first.shared, zero_after=later.shared),
        _substituted(later, disagreement_factors, zero_before=later.shared, zero_after=later.shared),
    )
    return mean, disagreement


def _substituted(
    recursion: Recursion,
    known: Mapping[str, Fraction | int],
    zero_before: NDArray[np.bool_],
    zero_after: NDArray[np.bool_],
) -> Direction:
    """Return a recursion in exact fractions, without the operators that only multiply by a known number.

    `known` gives that number by the operator's kind. The masks mark the states that are 0 before and after the rounds.
    """
    # All rows become fractions together, so that they share `noise`, the magnitude below which numbers count as 0.
    float_rows = [row for operator in recursion.operators for row in (operator.argument, operator.value)]
    rows, noise = fractions(np.vstack([recursion.next, recursion.output, *float_rows]))
    following, (output,), operator_rows = np.split(rows, [len(recursion.next), len(recursion.next) + 1])
    following[zero_after] = 0
    arguments, values = operator_rows[0::2], operator_rows[1::2]
    unknown_operators = tuple(
        Operator(operator.kind, argument, value, delta=meant(operator.delta))  # `meant` turns a float into a fraction
        for operator, argument, value in zip(recursion.operators, arguments, values, strict=True)
        if operator.kind not in known
    )

    # Change to coordinates without the known results.
    substitution = _substitution(recursion, arguments, known, zero_before)
    return Direction(following, output, unknown_operators, noise).over(substitution, following @ substitution)


def _substitution(
    recursion: Recursion, arguments: Exact, known: Mapping[str, Fraction | int], is_absent: NDArray[np.bool_]
) -> Exact:
    """Return the matrix that maps (states, unknown results) to (states, results of all operators).

    `known` maps a kind of operator to the number by which it multiplies its argument. `is_absent` marks states that are
    0. An argument depends only on states and earlier results, so the rows can be filled in order.
    """
    n_states = len(recursion.shared)  # one flag for each state
    unknown = [place for place, operator in enumerate(recursion.operators) if operator.kind not in known]
    matrix = zeros(n_states + len(recursion.operators), n_states + len(unknown))
    matrix[:n_states, :n_states] = identity(n_states)
    matrix[np.flatnonzero(is_absent)] = 0
    matrix[[n_states + place for place in unknown], n_states:] = identity(len(unknown))
    for place, operator in enumerate(recursion.operators):
        if operator.kind in known:
            matrix[n_states + place] = known[operator.kind] * (arguments[place] @ matrix)
    return matrix


def _minimal_recursion(first: Direction, later: Direction) -> Direction:
    """Return the recursion of the `later` rounds with as few states and inputs as possible.

    `first` leads from x0 to the state where `later` begins. `over(old_from_new, matrix)` changes the coordinates of a
    recursion, and `_solved(A, B)` is the X with `A X = B`. Numbers below `noise` count as 0.
    """
    noise = max(first.noise, later.noise)

    # Keep the states that can be reached from x0, and the inputs that can differ from 0.
    first_columns = np.concatenate([[True], _nonzero_inputs(first, identity(1))])
    space, is_nonzero = _reachable(later, first.next[:, first_columns], noise)
    from_reachable = _block_diagonal(space, identity(len(is_nonzero))[:, is_nonzero])
    reachable = later.over(from_reachable, _solved(space, later.next @ from_reachable, noise))

    # Of these states, keep those that influence an operator or the output.
    observed = _observable(reachable, noise)
    right_inverse = _solved(observed, identity(len(observed)), noise)
    from_observed = _block_diagonal(right_inverse, identity(int(is_nonzero.sum())))
    minimal = reachable.over(from_observed, observed @ reachable.next @ from_observed)

    # Express the first rounds in the new states, to find the pairs of states that mixing ties together.
    first_next = observed @ _solved(space, first.next[:, first_columns], noise)
    minimal_first = first.over(identity(len(first_columns))[:, first_columns], first_next)
    return replace(minimal, remembered=tuple(_remembered(minimal_first, minimal)))


def _reachable(direction: Direction, starts: Exact, noise: Fraction) -> tuple[Exact, NDArray[np.bool_]]:
    """Return a basis of the states that rounds reach from the columns `starts`, and which inputs can be nonzero.

    `direction.next` maps the states and the inputs of a round to the next states. Numbers below `noise` count as 0.
    """
    from_states, from_inputs = np.hsplit(direction.next, [direction.size])
    space = invariant_space(from_states, starts, noise)
    is_nonzero = np.zeros(0, bool)
    # Nonzero inputs enlarge the space, and a larger space can make further inputs nonzero.
    while True:
        now_nonzero = _nonzero_inputs(direction, space)
        if np.array_equal(is_nonzero, now_nonzero):
            return space, is_nonzero
        is_nonzero = now_nonzero
        space = invariant_space(from_states, np.hstack([space, from_inputs[:, is_nonzero]]), noise)


def _observable(direction: Direction, noise: Fraction) -> Exact:
    """Return rows that span the states that an operator or the output can see, now or in a later round.

    Numbers below `noise` are rounding errors, and count as 0.
    """
    operator_rows = [row for operator in direction.operators for row in (operator.argument, operator.value)]
    seen = np.stack([direction.output, *operator_rows])
    # The columns of the states come before those of the inputs.
    transition = direction.next[:, : direction.size]
    seen_states = seen[:, : direction.size]
    # `invariant_space` works with columns, so the rows are transposed and back.
    columns = invariant_space(transition.T, seen_states.T, noise)
    return columns.T


def _remembered(first: Direction, later: Direction) -> Iterator[Operator]:
    """Find pairs of states of which one is always the mixing matrix times the other. Yield each as an `Operator`.

    LEAD has such a pair: one state is the sum of all vectors before mixing, and the other is the sum of the results.
    The relation must hold after the `first` rounds, and each `later` round must keep it.
    """
    size, width = later.next.shape
    states = identity(width)[:size]
    # The change of each state in a round, next to its value at the start.
    changes = np.hstack([later.next - states, first.next])
    for kind in ("W", "laplacian"):
        later_arguments, later_values = _rows_of_operators(later, kind)
        if len(later_arguments) == 0:
            continue
        first_arguments, first_values = _rows_of_operators(first, kind)
        arguments = _block_diagonal(later_arguments, first_arguments)
        values = _block_diagonal(later_values, first_values)
        # The unknowns are two combinations a and b of the states, and one combination c of the operators.
        # They must satisfy `a @ changes = c @ arguments` and `b @ changes = c @ values`, up to rounding noise.
        equations = np.vstack([_block_diagonal(changes, changes), -np.hstack([arguments, values])])
        for solution in null_space(equations.T, later.noise).T:
            yield Operator(kind, argument=solution[:size] @ states, value=solution[size : 2 * size] @ states)


def _rows_of_operators(direction: Direction, kind: str) -> tuple[Exact, Exact]:
    """Return the arguments and the values of the operators of one kind, without those whose value is always 0."""
    operators = [operator for operator in direction.operators if operator.kind == kind and operator.value.any()]
    return np.array([operator.argument for operator in operators]), np.array([operator.value for operator in operators])


def _nonzero_inputs(direction: Direction, space: Exact) -> NDArray[np.bool_]:
    """Return which inputs (results of the operators) can differ from 0 if the state is in the given space.

    Gradients and compression errors can always differ between nodes. The result of mixing is 0 if its argument is 0,
    and subgradients are equal if all nodes apply the prox to the same point.
    """
    count = len(direction.operators)
    state_columns = np.ones(space.shape[1], bool)
    basis = _block_diagonal(space, identity(count))
    is_nonzero = np.zeros(count, bool)
    for place, operator in enumerate(direction.operators):
        # An argument depends only on the state and on earlier inputs, which are already decided.
        nonzero_columns = np.concatenate([state_columns, is_nonzero])
        argument_coefficients = (operator.argument @ basis)[nonzero_columns]
        is_nonzero[place] = (
            operator.kind in ("gradient", "error") or (abs(argument_coefficients) > direction.noise).any()
        )
    return is_nonzero


def _solved(matrix: Exact, right: Exact, noise: Fraction) -> Exact:
    """Return the solution of a linear system that must have one."""
    found = solve(matrix, right, noise)
    assert found is not None
    return found


def _block_diagonal(state: Exact, inputs: Exact) -> Exact:
    """Return the block diagonal matrix of both."""
    out = zeros(len(state) + len(inputs), state.shape[1] + inputs.shape[1])
    out[: len(state), : state.shape[1]] = state
    out[len(state) :, state.shape[1] :] = inputs
    return out


def rests_at_optimum(mean: Direction, rest: Direction, spectrum: dict[str, Interval], changing: bool) -> bool:
    """Return whether the minimiser is a fixed point for all possible gradients of the nodes at this point.

    `mean` and `rest` are the recursions of the nodes' mean and of their disagreement. With `changing` matrices, there
    must be one fixed point for all matrices. For a constant matrix, the fixed point may depend on the eigenvalues. It
    is a quotient of polynomials in them, whose degree is at most the number of mixing steps. So a few samples suffice.
    """
    # Every optimum of the mean is a linear combination of two cases: any point with a zero gradient, and
    # (with a composite term) a gradient that cancels the subgradient. The mean depends on no eigenvalue.
    if not _has_fixed_point(mean, point=1, gradient=0, subgradient=0, eigenvalues={}):
        return False
    has_composite = any(o.kind == "subgradient" for o in mean.operators)
    if has_composite and not _has_fixed_point(mean, point=0, gradient=-1, subgradient=1, eigenvalues={}):
        return False

    # The nodes must also be able to agree on the point if their gradients differ.
    constant_spectrum = {} if changing else spectrum
    samples = _sample_eigenvalues(rest, constant_spectrum)
    return all(_has_fixed_point(rest, point=0, gradient=1, subgradient=0, eigenvalues=sample) for sample in samples)


def _sample_eigenvalues(direction: Direction, spectrum: dict[str, Interval]) -> Iterator[dict[str, Fraction]]:
    """Yield a grid of eigenvalues at which to check a recursion's fixed point, each as `{matrix: eigenvalue}`.

    The condition is a polynomial in the eigenvalues. Each operator, and each `remembered` relation between two states,
    adds at most 1 to its degree. So one sample more than their number decides it for the whole interval.
    """
    kinds = {operator.kind for operator in direction.operators}
    used = [kind for kind in spectrum if kind in kinds]
    count = len(direction.operators) + len(direction.remembered) + 1
    grids = []
    for kind in used:
        low, high = spectrum[kind]
        grids.append([low + (high - low) * Fraction(k, count) for k in range(count)])
    for eigenvalues in itertools.product(*grids):
        yield dict(zip(used, eigenvalues, strict=True))


def _has_fixed_point(
    direction: Direction, point: int, gradient: int, subgradient: int, eigenvalues: dict[str, Fraction]
) -> bool:
    """Return whether a recursion has a fixed point where the model and all gradient points equal `point`.

    `gradient` and `subgradient` are the values there. The recursion is linear, so 0, 1 and -1 stand for any vectors. A
    matrix that is a key of `eigenvalues` multiplies by that number, also in the `remembered` relations between states.
    Other operators must map 0 to 0. Residuals below `direction.noise` count as 0.
    """
    size = direction.size
    # The linear system first asks that a round changes no state. `ask` adds the equation `row @ unknowns = value`.
    rows = list(direction.next - identity(direction.next.shape[1])[:size])
    values = [0] * size

    def ask(row: Exact, value: int) -> None:
        rows.append(row)
        values.append(value)

    ask(direction.output, point)
    for operator in (*direction.operators, *direction.remembered):
        if operator.kind in eigenvalues:
            ask(operator.value - eigenvalues[operator.kind] * operator.argument, 0)
            continue
        at_optimum = {"gradient": (point, gradient), "subgradient": (point, subgradient)}
        argument, value = at_optimum.get(operator.kind, (0, 0))
        ask(operator.argument, argument)
        ask(operator.value, value)
    return solve(np.stack(rows), exactly(values)[:, None], direction.noise) is not None
