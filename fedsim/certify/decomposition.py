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
    """Return the recursions of the mean and of the disagreement.

    Args:
        first: the recursion of the first rounds.
        later: the recursion of every later round.
        spectrum: the interval of the eigenvalues of `W` and `laplacian`, without that of the mean.
    """
    # These operators multiply a direction by a known number.
    mean_factors = {"W": 1, "mean": 1, "laplacian": 0}
    rest_factors = {"mean": 0} | {kind: low for kind, (low, high) in spectrum.items() if low == high}
    # States that all nodes share have no disagreement. In the mean, no state is absent.
    none_absent = np.zeros_like(later.shared)
    mean = _minimal_recursion(
        _substituted(first, mean_factors, none_absent[:1], none_absent),
        _substituted(later, mean_factors, none_absent, none_absent),
    )
    disagreement = _minimal_recursion(
        _substituted(first, rest_factors, first.shared, later.shared),
        _substituted(later, rest_factors, later.shared, later.shared),
    )
    return mean, disagreement


def _substituted(
    recursion: Recursion,
    known: Mapping[str, Fraction | int],
    absent_before: NDArray[np.bool_],
    absent: NDArray[np.bool_],
) -> Direction:
    """Return the recursion of one direction.

    If the result of an operator is a known multiple of its argument, it is substituted. Absent states are 0.
    """
    # All rows become fractions together, so that they have one level of noise.
    operator_rows = [row for operator in recursion.operators for row in (operator.argument, operator.value)]
    rows, noise = fractions(np.vstack([recursion.next, recursion.output, *operator_rows]))
    following, (output,), operator_rows = np.split(rows, [len(recursion.next), len(recursion.next) + 1])
    following[absent] = 0
    arguments, values = operator_rows[0::2], operator_rows[1::2]
    unknown_operators = tuple(
        Operator(operator.kind, argument, value, meant(operator.delta))
        for operator, argument, value in zip(recursion.operators, arguments, values, strict=True)
        if operator.kind not in known
    )
    substitution = _substitution(recursion, arguments, known, absent_before)
    return Direction(following, output, unknown_operators, noise).over(substitution, following @ substitution)


def _substitution(
    recursion: Recursion, arguments: Exact, known: Mapping[str, Fraction | int], is_absent: NDArray[np.bool_]
) -> Exact:
    """Return the matrix that maps (states, unknown results) to (states, results of all operators).

    The result of an operator whose kind is `known` is this multiple of its argument. Absent states are 0.
    """
    n_states = len(recursion.shared)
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
    """Remove states that are not reachable, and then states that influence neither an operator nor the output."""
    noise = max(first.noise, later.noise)
    # An input is awake if it can differ from 0. `used` marks x0 and the awake inputs of the first rounds.
    used = np.concatenate([[True], _awake(first, identity(1))])
    space, awake = _reachable(later, first.next[:, used], noise)
    old_from_new = _block_diagonal(space, identity(len(awake))[:, awake])
    later = later.over(old_from_new, _solved(space, later.next @ old_from_new, noise))

    observed = _observable(later, noise)
    old_from_new = _block_diagonal(_solved(observed, identity(len(observed)), noise), identity(int(awake.sum())))
    later = later.over(old_from_new, observed @ later.next @ old_from_new)
    first = first.over(identity(len(used))[:, used], observed @ _solved(space, first.next[:, used], noise))
    return replace(later, remembered=tuple(_remembered(first, later)))


def _reachable(direction: Direction, starts: Exact, noise: Fraction) -> tuple[Exact, NDArray[np.bool_]]:
    """Return a basis of the states that rounds reach from the columns `starts`, and which inputs can differ from 0."""
    from_states, from_inputs = np.hsplit(direction.next, [direction.size])
    space = invariant_space(from_states, starts, noise)
    awake = np.zeros(0, bool)
    # Awake inputs enlarge the space, and a larger space can wake further inputs.
    while True:
        now_awake = _awake(direction, space)
        if np.array_equal(awake, now_awake):
            return space, awake
        awake = now_awake
        space = invariant_space(from_states, np.hstack([space, from_inputs[:, awake]]), noise)


def _observable(direction: Direction, noise: Fraction) -> Exact:
    """Return rows that span the states that an operator or the output can see, now or in a later round."""
    operator_rows = [row for operator in direction.operators for row in (operator.argument, operator.value)]
    seen = np.stack([direction.output, *operator_rows])
    size = direction.size
    return invariant_space(direction.next[:, :size].T, seen[:, :size].T, noise).T


def _remembered(first: Direction, later: Direction) -> Iterator[Operator]:
    """Yield pairs of states for which one is always the mixing matrix times the other.

    LEAD has such a pair: one state is the sum of all vectors before mixing, and the other is the sum of the results.
    """
    size, width = later.next.shape
    states = identity(width)[:size]
    # The change of each state in a round, next to its value at the start.
    gains = np.hstack([later.next - states, first.next])
    for kind in ("W", "laplacian"):
        later_arguments, later_values = _rows_of_operators(later, kind)
        if len(later_arguments) == 0:
            continue
        first_arguments, first_values = _rows_of_operators(first, kind)
        arguments = _block_diagonal(later_arguments, first_arguments)
        values = _block_diagonal(later_values, first_values)
        # A pair gains the same combination of the arguments and of the values in every round.
        equations = np.vstack([_block_diagonal(gains, gains), -np.hstack([arguments, values])])
        for solution in null_space(equations.T, later.noise).T:
            yield Operator(kind, argument=solution[:size] @ states, value=solution[size : 2 * size] @ states)


def _rows_of_operators(direction: Direction, kind: str) -> tuple[Exact, Exact]:
    """Return the arguments and the values of the operators of one kind, without those whose value is always 0."""
    operators = [operator for operator in direction.operators if operator.kind == kind and operator.value.any()]
    return np.array([operator.argument for operator in operators]), np.array([operator.value for operator in operators])


def _awake(direction: Direction, space: Exact) -> NDArray[np.bool_]:
    """Return which inputs can differ from 0 if the state is in the given space.

    Gradients and compression errors can always differ between nodes. The result of mixing is 0 if its argument is 0,
    and subgradients are equal if all nodes apply the prox to the same point.
    """
    count = len(direction.operators)
    state_columns = np.ones(space.shape[1], bool)
    known = _block_diagonal(space, identity(count))
    awake = np.zeros(count, bool)
    for place, operator in enumerate(direction.operators):
        argument_coefficients = (operator.argument @ known)[np.concatenate([state_columns, awake])]
        awake[place] = operator.kind in ("gradient", "error") or (abs(argument_coefficients) > direction.noise).any()
    return awake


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

    With `changing` matrices, there must be one fixed point for all matrices. If the matrix is constant, the fixed point
    may depend on its eigenvalues. It is a quotient of polynomials in the eigenvalues, whose degree is at most the
    number of mixing steps. Therefore, it suffices to check a finite number of eigenvalues.
    """
    composite = any(o.kind == "subgradient" for o in mean.operators)
    # An optimum is (point, gradient, subgradient). All others are linear combinations of these.
    optima = [(1, 0, 0), (0, -1, 1)] if composite else [(1, 0, 0)]
    if not all(_has_fixed_point(mean, *optimum, {}) for optimum in optima):
        return False
    # The disagreement must also rest if the nodes' gradients differ.
    samples = _sample_eigenvalues(rest, {} if changing else spectrum)
    return all(_has_fixed_point(rest, point=0, gradient=1, subgradient=0, eigenvalues=sample) for sample in samples)


def _sample_eigenvalues(direction: Direction, spectrum: dict[str, Interval]) -> Iterator[dict[str, Fraction]]:
    """Yield a sufficient number of eigenvalues in the intervals of the matrices that the method uses."""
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
    """Return whether there is a fixed point where the model and all gradient points equal `point`.

    `gradient` and `subgradient` are the values at this point.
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
