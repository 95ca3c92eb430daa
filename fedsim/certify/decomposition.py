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
    mean = _smallest(
        _substituted(first, mean_factors, none_absent[:1], none_absent),
        _substituted(later, mean_factors, none_absent, none_absent),
    )
    disagreement = _smallest(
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
    count = len(recursion.operators)
    states = len(recursion.shared)
    # All rows become fractions together, so that they have one level of noise.
    operator_rows = [row for operator in recursion.operators for row in (operator.argument, operator.value)]
    rows, noise = fractions(np.vstack([recursion.next, recursion.output, *operator_rows]))
    following, output, operator_rows = np.split(rows, [len(recursion.next), len(recursion.next) + 1])
    arguments = operator_rows[0::2]
    values = operator_rows[1::2]
    following[absent] = 0

    # The results of `free` operators stay unknowns. The others are expressed through their arguments.
    free = [place for place, o in enumerate(recursion.operators) if o.kind not in known]
    full = zeros(states + count, states + len(free))  # maps (state, unknown results) to (state, all results)
    full[:states, :states] = identity(states)
    full[np.flatnonzero(absent_before)] = 0
    full[[states + place for place in free], states:] = identity(len(free))
    for place, operator in enumerate(recursion.operators):
        if operator.kind in known:
            full[states + place] = known[operator.kind] * (arguments[place] @ full)
    operators = []
    for place in free:
        operator = recursion.operators[place]
        operators.append(Operator(operator.kind, arguments[place], values[place], meant(operator.delta)))
    return Direction(following, output[0], tuple(operators), noise).over(full, following @ full)


def _smallest(first: Direction, later: Direction) -> Direction:
    """Remove states that are not reachable, and then states that influence neither an operator nor the output."""
    size = later.size
    noise = max(first.noise, later.noise)
    # Reachable states: grow the space until no further operator gets an input that is not 0.
    # An input is awake if it can differ from 0. `used` marks x0 and the awake inputs of the first rounds.
    used = np.concatenate([[True], _awake(first, identity(1))])
    space = invariant_space(later.next[:, :size], first.next[:, used], noise)
    awake = np.array([])
    while True:
        now_awake = _awake(later, space)
        if np.array_equal(awake, now_awake):
            break
        awake = now_awake
        space = invariant_space(later.next[:, :size], np.hstack([space, later.next[:, size:][:, awake]]), noise)
    inputs = identity(len(awake))[:, awake]
    old_from_new = _blocks(space, inputs)
    later = later.over(old_from_new, _solved(space, later.next @ old_from_new, noise))

    # Observable states: those that an operator or the output can see, now or in a later round.
    size = later.size
    seen = np.stack([later.output, *(row for o in later.operators for row in (o.argument, o.value))])
    observed = invariant_space(later.next[:, :size].T, seen[:, :size].T, noise).T  # the new state from the old
    old_from_new = _blocks(_solved(observed, identity(len(observed)), noise), identity(inputs.shape[1]))
    later = later.over(old_from_new, observed @ later.next @ old_from_new)
    first = first.over(identity(len(used))[:, used], observed @ _solved(space, first.next[:, used], noise))
    return replace(later, remembered=tuple(_remembered(first, later)))


def _remembered(first: Direction, later: Direction) -> Iterator[Operator]:
    """Yield pairs of states for which one is always the mixing matrix times the other.

    LEAD has such a pair: one state is the sum of all vectors before mixing, and the other is the sum of the results.
    """
    size, width = later.next.shape
    # The change of each state in a round, next to its value at the start.
    gains = np.hstack([later.next - identity(width)[:size], first.next])
    for kind in ("W", "laplacian"):
        later_operators = [operator for operator in later.operators if operator.kind == kind and operator.value.any()]
        first_operators = [operator for operator in first.operators if operator.kind == kind and operator.value.any()]
        if not later_operators:
            continue
        arguments = _blocks(
            np.array([operator.argument for operator in later_operators]),
            np.array([operator.argument for operator in first_operators]),
        )
        values = _blocks(
            np.array([operator.value for operator in later_operators]),
            np.array([operator.value for operator in first_operators]),
        )
        # A pair gains the same combination of the arguments and of the values in every round.
        equations = np.vstack([_blocks(gains, gains), -np.hstack([arguments, values])])
        states = identity(width)[:size]
        for solution in null_space(equations.T, later.noise).T:
            yield Operator(kind, solution[:size] @ states, solution[size : 2 * size] @ states)


def _awake(direction: Direction, space: Exact) -> NDArray[np.bool_]:
    """Return which inputs can differ from 0 if the state is in the given space.

    Gradients and compression errors can always differ between nodes. The result of mixing is 0 if its argument is 0,
    and subgradients are equal if all nodes apply the prox to the same point.
    """
    count = len(direction.operators)
    state_columns = np.ones(space.shape[1], bool)
    known = _blocks(space, identity(count))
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


def _blocks(state: Exact, inputs: Exact) -> Exact:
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
    if not all(_rests(mean, *optimum, {}) for optimum in optima):
        return False
    # The disagreement must also rest if the nodes' gradients differ. `_some` yields the eigenvalues to check.
    samples = _some(rest, {} if changing else spectrum)
    return all(_rests(rest, point=0, gradient=1, subgradient=0, eigenvalues=sample) for sample in samples)


def _some(direction: Direction, spectrum: dict[str, Interval]) -> Iterator[dict[str, Fraction]]:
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


def _rests(direction: Direction, point: int, gradient: int, subgradient: int, eigenvalues: dict[str, Fraction]) -> bool:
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
