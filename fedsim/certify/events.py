"""Inequalities of a proof for asynchronous methods, whose events follow Poisson processes.

The proof needs a function `V` of all nodes' states whose expectation decreases as `exp(-speed t)`. `Lam` is the
Laplacian of the communication rates, J is the average over nodes, and F is the sum of the nodes' functions minus their
tangents at the minimiser. The function

    V = v' (J x P1 + (I - J) x P2 + Lam^+ x P3) v + a F(point)

changes by the flow between events, by a jump at each gradient event of a node (rate 1), and by another jump at each
exchange (at the rate of the edge). The constants of the network bound the quadratic form of `Lam^+` at a jump: by
`chi1` for a gradient event, and by `2 chi2` for an exchange. In a direction of disagreement, `Lam` is a number between
its extreme eigenvalues. `Lam^+ v` and `Lam m`, with the message m, are separate variables that satisfy this bound.

The events change a node's state v as follows. `residual` and `message` are linear functions of v.

- A gradient event adds `gradient_jump * e`, where `e = gradient + residual`.
- An exchange (gossip) adds `gossip_jump * (m_i - m_j)`, where m is the `message` of each of the two nodes.

`Lam^+` is the pseudo-inverse of `Lam`. Names in the code call `Lam^+ v` the state "over the Laplacian".

The code represents a vector, such as e, by its row of coefficients over the variables of an inequality. A quadratic
expression is then a matrix. For example, `np.outer(e, e)` stands for `|e|^2`.

References: Nabli & Oyallon, JMLR 26(207), 2025, for the events, `chi1` and `chi2`. The inequality was derived for
fedsim.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, ClassVar, NamedTuple

import numpy as np

from fedsim.api.dynamics import Dynamics
from fedsim.api.frozen import field_values
from fedsim.certify.exact import Exact, exactly, fractions, identity, invariant_space, solve
from fedsim.certify.inequalities import (
    SCALAR_BASIS,
    Array,
    ConvexityFactors,
    Multiplier,
    convexity_form,
    eigenvalue_form,
    smooth_convexity,
    symmetric_basis,
    symmetrised,
)
from fedsim.errors import Unsupported


@dataclass(frozen=True, eq=False)
class Table:
    """A `Dynamics` in one direction, the mean or a disagreement, with `p` variables, in fractions.

    Attributes:
        flow: `[p, p]`, the matrix of the flow.
        gradient_jump: `[p]`, the jump at a gradient event.
        gossip_jump: `[p]`, the jump at an exchange.
        point: `[p]`, coefficients of the point at which the gradient is computed.
        residual: `[p]`, coefficients of the vector that is added to the gradient.
        message: `[p]`, coefficients of the message.
        output: `[p]`, coefficients of the model.
    """

    flow: Array
    gradient_jump: Array
    gossip_jump: Array
    point: Array
    residual: Array
    message: Array
    output: Array

    def in_coordinates(self, new_from_old: Exact, old_from_new: Exact) -> Table:
        """Return the table in new variables. The two matrices convert between these and the old ones."""
        return Table(
            flow=new_from_old @ self.flow @ old_from_new,
            gradient_jump=new_from_old @ self.gradient_jump,
            gossip_jump=new_from_old @ self.gossip_jump,
            point=self.point @ old_from_new,
            residual=self.residual @ old_from_new,
            message=self.message @ old_from_new,
            output=self.output @ old_from_new,
        )

    def in_floats(self) -> Table:
        """Return the same table in floating point."""
        return Table(*(array.astype(float) for array in field_values(self).values()))


def split(dynamics: Dynamics, common_start: bool) -> tuple[Table, Table]:
    """Return two tables of a method's coefficients: one for the nodes' mean, and one for their disagreement.

    Both are in exact fractions, and have as few variables as possible (a minimal realisation). `common_start` says
    whether all nodes start from the same point x0.

    Raises:
        Unsupported: the table has features without a known inequality, or the minimiser is not a fixed point.
    """
    _refuse_unsupported_features(dynamics)
    table, start_columns, tolerance = _in_fractions(dynamics)  # numbers below `tolerance` count as 0
    mean = _table_of_mean(table, start_columns, tolerance)
    disagreement = _table_of_disagreement(table, start_columns, common_start, tolerance)
    _check_minimiser_is_fixed_point(mean, disagreement, tolerance)
    return mean, disagreement


def _table_of_mean(table: Table, start_columns: list[Exact], tolerance: Fraction) -> Table:
    """Return the smallest table that describes the mean of the nodes' states.

    A node's first state has three terms: each of the `start_columns` times x0, its own gradient or the mean gradient.
    """
    x0_column, own_gradient_column, mean_gradient_column = start_columns
    # On average, the nodes' own gradients are the mean gradient, so these two columns multiply the same vector.
    gradient_column = own_gradient_column + mean_gradient_column
    mean = _minimal_table(
        table,
        entering=[table.gradient_jump, x0_column, gradient_column],
        readouts=[table.point, table.residual, table.output],
        tolerance=tolerance,
    )
    return replace(mean, gossip_jump=0 * mean.gossip_jump)  # Exchanges do not change the mean.


def _table_of_disagreement(table: Table, start_columns: list[Exact], common_start: bool, tolerance: Fraction) -> Table:
    """Return the smallest table that describes the deviations of the nodes' states from their mean.

    A node's first state has three terms: each of the `start_columns` times x0, its own gradient or the mean gradient.
    """
    x0_column, own_gradient_column, _ = start_columns
    # The mean gradient is equal on all nodes, so it causes no deviation. With a common start, neither does x0.
    differing_starts = [own_gradient_column] if common_start else [x0_column, own_gradient_column]
    return _minimal_table(
        table,
        entering=[table.gradient_jump, table.gossip_jump, *differing_starts],
        readouts=[table.point, table.residual, table.output, table.message],
        tolerance=tolerance,
    )


def _refuse_unsupported_features(dynamics: Dynamics) -> None:
    """Raise `Unsupported` unless the method has gradient events, and all its events make constant jumps."""
    has_schedule = dynamics.gradient_jump.ndim > 1
    has_momentum = dynamics.gradient_map is not None
    depends_on_edge = dynamics.edge_jump is not None
    if has_schedule or has_momentum or depends_on_edge:
        raise Unsupported("its jumps change from event to event or have a momentum. Certificates need constant jumps")
    has_gradient_events = dynamics.node_clocks and not dynamics.dual  # dual methods compute gradients during exchanges
    if not has_gradient_events:
        raise Unsupported("its nodes have no gradient clocks, which certificates need")


def _check_minimiser_is_fixed_point(mean: Table, disagreement: Table, tolerance: Fraction) -> None:
    """Raise `Unsupported` unless the nodes can stay at the minimiser. Numbers below `tolerance` count as 0.

    There, all nodes have the same model x, and their gradients g_i have the mean 0. So the two tables see:

                        point   gradient
        mean            x       0
        disagreement    0       g_i

    The tables are linear, so a test with x = 1 and g_i = 1 covers all values.
    """
    mean_stays = _has_fixed_point(mean, point=1, gradient=0, must_be_zero=[], tolerance=tolerance)
    # An exchange moves two nodes unless their messages are equal. So the disagreement of the messages must be 0.
    disagreement_stays = _has_fixed_point(
        disagreement, point=0, gradient=1, must_be_zero=[disagreement.message], tolerance=tolerance
    )
    if not (mean_stays and disagreement_stays):
        raise Unsupported("it converges only to a neighbourhood of the minimiser if the gradients of the nodes differ")


def _in_fractions(dynamics: Dynamics) -> tuple[Table, list[Exact], Fraction]:
    """Convert a method's coefficients to fractions.

    Returns:
        The table, the columns of `dynamics.start`, and the tolerance: smaller numbers are rounding errors.
    """
    blocks = {
        "flow": dynamics.flow,
        "gradient_jump": dynamics.gradient_jump,
        "gossip_jump": dynamics.gossip_jump,
        "starts": dynamics.start.T,
        "point": dynamics.point,
        "residual": dynamics.residual,
        "message": dynamics.message,
        "output": dynamics.output,
    }
    exact, tolerance = _fractions_by_name(blocks)
    starts = list(exact.pop("starts"))
    return Table(**exact), starts, tolerance


def _fractions_by_name(blocks: dict[str, Array]) -> tuple[dict[str, Exact], Fraction]:
    """Convert vectors and matrices of one width to fractions. Return them, and their common rounding tolerance."""
    exact_rows, tolerance = fractions(np.vstack(list(blocks.values())))
    exact = {}
    begin = 0
    for name, block in blocks.items():
        end = begin + len(np.atleast_2d(block))
        exact[name] = exact_rows[begin:end].reshape(block.shape)
        begin = end
    return exact, tolerance


def _minimal_table(table: Table, entering: list[Exact], readouts: list[Exact], tolerance: Fraction) -> Table:
    """Return a table without the directions of the state that are never reached, or never read.

    `entering` has the vectors that are added to the state (starts and jumps). `readouts` has the rows that read from
    it, such as the output. Numbers below `tolerance` count as 0.
    """
    # The flow carries the entering vectors through a subspace. Use the coordinates in its basis as the variables.
    basis = invariant_space(table.flow, np.column_stack(entering), tolerance)  # [old variables, new variables]
    reachable_table = table.in_coordinates(new_from_old=_left_inverse(basis, tolerance), old_from_new=basis)
    reachable_readouts = np.stack(readouts) @ basis
    return _observable_table(reachable_table, reachable_readouts, tolerance)


def _observable_table(table: Table, readouts: Exact, tolerance: Fraction) -> Table:
    """Return a table with only those directions of the state that the rows of `readouts` read, now or later.

    The new variables are a basis of the rows `readouts`, `readouts @ flow`, `readouts @ flow @ flow`, and so on.
    """
    # `invariant_space` works with columns, so the rows are transposed and back.
    rows = invariant_space(table.flow.T, readouts.T, tolerance).T  # [new variables, old variables]
    return table.in_coordinates(new_from_old=rows, old_from_new=_right_inverse(rows, tolerance))


def _left_inverse(basis: Exact, tolerance: Fraction) -> Exact:
    """Return a matrix X with `X @ basis = I`, for a basis of independent columns."""
    inverse = solve(basis.T @ basis, basis.T, tolerance)
    assert inverse is not None, "a basis is independent"
    return inverse


def _right_inverse(rows: Exact, tolerance: Fraction) -> Exact:
    """Return a matrix X with `rows @ X = I`, for independent rows."""
    inverse = solve(rows, identity(len(rows)), tolerance)
    assert inverse is not None, "its rows are independent"
    return inverse


def _has_fixed_point(table: Table, point: int, gradient: int, must_be_zero: list[Exact], tolerance: Fraction) -> bool:
    """Return whether some state v stays at rest, if the model has the value `point`, and its gradient `gradient`.

    The table treats all coordinates alike, so one number stands for each of these vectors. The equations must hold up
    to `tolerance`:

    - `table.flow @ v = 0`, so that the flow leaves v unchanged.
    - `table.residual @ v = -gradient`. A gradient event jumps by a multiple of `gradient + residual`, which is then 0.
    - `table.point @ v = point`, so that the gradient is computed at the model.
    - `table.output @ v = point`.
    - `row @ v = 0` for each row of `must_be_zero`.
    """
    rows = np.vstack([table.flow, table.residual, table.point, table.output, *must_be_zero])
    values = [0] * len(table.flow) + [-gradient, point, point] + [0] * len(must_be_zero)
    return solve(rows, exactly(values)[:, None], tolerance) is not None


@dataclass(frozen=True)
class Network:
    """Constants of the functions and the communication rates, as fractions, or as floats after `in_floats`.

    Attributes:
        L: smoothness constant of every f_i.
        mu: strong convexity constant of every f_i.
        one_over_n: `1 / n`.
        chi1: `chi1` of the Laplacian of the rates.
        chi2: `chi2` of the Laplacian of the rates.
        eigenvalue_bound: upper bound of the eigenvalues of the Laplacian.
    """

    L: Any
    mu: Any
    one_over_n: Any
    chi1: Any
    chi2: Any
    eigenvalue_bound: Any

    def in_floats(self) -> Network:
        """Return the same constants in floating point."""
        return Network(*map(float, field_values(self).values()))


# The numbers of the six inequalities: the decrease of `V` and its lower bound, for the mean and for the disagreement,
# and two scalars for the jumps.
_MEAN_DECREASE, _DISAGREEMENT_DECREASE, _MEAN_BOUND, _DISAGREEMENT_BOUND, _GRADIENT_JUMP, _GOSSIP_JUMP = range(6)


class _VariablesByInequality(NamedTuple):
    """The rows over the variables of the first four inequalities, in their order."""

    mean_decrease: _Variables
    disagreement_decrease: _Variables
    mean_bound: _Variables
    disagreement_bound: _Variables


@dataclass(frozen=True, eq=False)
class EventInequalities:
    """The six inequalities of a proof. Each one says that a quadratic form is positive.

    - Two for the decrease, `-(speed V + expected rate of change of V) > 0`: for the mean, and for the disagreement.
    - Two for the lower bound `V > 0`: for the mean, and for the disagreement.
    - Two scalar ones, `s - jump' P3 jump > 0` with an unknown s: for the gradient jump, and for the gossip jump.

    Each unknown of the proof is a `Multiplier`. Its `basis` spans the possible values. Its `forms` map the number of an
    inequality to a function, which takes the unknown's value and returns the term that it adds to this inequality.
    """

    limit: ClassVar[float] = 8.0  # upper limit of the search for a speed
    network: Network
    mean: Table
    disagreement: Table

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the matrices of the six inequalities, which have a row for each of their variables."""
        # The state has p entries, and so does `Lam^+` times the state. The gradient and the message have one each.
        p_mean = len(self.mean.flow)
        p_disagreement = len(self.disagreement.flow)
        return (
            p_mean + 1,  # decrease for the mean: state, gradient
            2 * p_disagreement + 2,  # decrease for the disagreement: state, gradient, Lam^+ state, Lam message
            p_mean + 1,  # lower bound for the mean: state, gradient
            2 * p_disagreement + 1,  # lower bound for the disagreement: state, gradient, Lam^+ state
            1,  # scalar inequality for the gradient jump
            1,  # scalar inequality for the gossip jump
        )

    def in_floats(self) -> EventInequalities:
        return replace(
            self,
            network=self.network.in_floats(),
            mean=self.mean.in_floats(),
            disagreement=self.disagreement.in_floats(),
        )

    def multipliers(self, speed: Any) -> Iterator[Multiplier]:
        """Yield the unknowns of a proof that the Lyapunov function V decreases as `exp(-speed t)`."""
        sizes = self.sizes
        # The two scalar inequalities have no variables, so only four of the six appear here.
        variables_of = _VariablesByInequality(
            mean_decrease=_Variables.of(self.mean, sizes[_MEAN_DECREASE]),
            disagreement_decrease=_Variables.of(self.disagreement, sizes[_DISAGREEMENT_DECREASE]),
            mean_bound=_Variables.of(self.mean, sizes[_MEAN_BOUND]),
            disagreement_bound=_Variables.of(self.disagreement, sizes[_DISAGREEMENT_BOUND]),
        )
        # The first unknowns are the matrices P1, P2 and P3 of V, as in the module's docstring.
        yield self._multiplier_of_mean(speed, variables_of)
        yield self._multiplier_of_disagreement(speed, variables_of)
        yield self._multiplier_over_laplacian(speed, variables_of)
        # The others bring in known facts about the events, the nodes' functions, and the Laplacian.
        yield self._bound_of_gradient_jumps(variables_of)
        yield self._bound_of_gossip_jumps(variables_of)
        yield self._convexity_multiplier(speed, variables_of)
        yield from self._laplacian_multipliers(variables_of)

    def _multiplier_of_mean(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `T = n v' P v` of V, where v is the mean state of the n nodes.

        The lower bound of V gets T. The decrease gets `-(speed T + expected rate of change of T)`.

        A jump d at one node moves v by `d / n`. So it changes T by `2 v' P d` (first order) plus `d' P d / n` (second
        order). Only gradient events count, because exchanges do not move the mean.
        """
        mean = variables_of.mean_decrease
        disagreement = variables_of.disagreement_decrease
        bound = variables_of.mean_bound
        jump = self.mean.gradient_jump

        def second_order(P: Array, variables: _Variables) -> Array:
            return self.network.one_over_n * variables.squared_gradient_jumps(P, jump)

        # The second order is a sum of squares over the nodes. Such a sum has one part from the nodes' mean, and one
        # from their disagreement, so it enters both inequalities of the decrease.
        forms = {
            _MEAN_DECREASE: lambda P: -mean.drift(P, mean.state, speed) - second_order(P, mean),
            _DISAGREEMENT_DECREASE: lambda P: -second_order(P, disagreement),
            _MEAN_BOUND: lambda P: _bilinear_form(bound.state, P, bound.state),
        }
        return Multiplier(basis=symmetric_basis(len(jump)), cone="free", forms=forms)

    def _multiplier_of_disagreement(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `T = v' P v` of V, where v is the nodes' deviation from their mean.

        The lower bound of V gets T. The decrease gets `-(speed T + expected rate of change of T)`.

        A jump d at one node changes T by `2 v' P d` (first order) plus `(1 - 1/n) d' P d` (second order). The share 1/n
        is missing because the mean moves along with the node.
        """
        mean = variables_of.mean_decrease
        disagreement = variables_of.disagreement_decrease
        bound = variables_of.disagreement_bound
        jump = self.disagreement.gradient_jump

        def second_order_of_gradients(P: Array, variables: _Variables) -> Array:
            return (1 - self.network.one_over_n) * variables.squared_gradient_jumps(P, jump)

        # The second order is a sum of squares over the nodes. Such a sum has one part from the nodes' mean, and one
        # from their disagreement, so it enters both inequalities of the decrease.
        forms = {
            _MEAN_DECREASE: lambda P: -second_order_of_gradients(P, mean),
            _DISAGREEMENT_DECREASE: lambda P: (
                -(
                    disagreement.drift(P, disagreement.state, speed)
                    + second_order_of_gradients(P, disagreement)
                    + disagreement.first_order_of_exchanges(P)
                    + disagreement.second_order_of_exchanges(P)
                )
            ),
            _DISAGREEMENT_BOUND: lambda P: _bilinear_form(bound.state, P, bound.state),
        }
        return Multiplier(basis=symmetric_basis(len(jump)), cone="free", forms=forms)

    def _multiplier_over_laplacian(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `T = v' P Lam^+ v` of V, where v is the nodes' disagreement.

        The lower bound of V gets T. The decrease gets `-(speed T + first-order change of T)`.

        The second-order change depends on the node or edge of an event, so other multipliers bound it. They need a
        number s with `s - jump' P jump > 0`, for each of the two jumps. P adds `-jump' P jump` to this inequality.
        """
        disagreement = variables_of.disagreement_decrease
        bound = variables_of.disagreement_bound
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump

        def decrease(P: Array) -> Array:
            # This is `speed T`, plus the change of T by the flow and by gradient events.
            drift = disagreement.drift(P, disagreement.state_over_laplacian, speed)
            # Exchanges move v at the rate `gossip_jump * Lam m`, for the messages m. So they move `Lam^+ v` at the rate
            # `move = gossip_jump * m`, which changes T by `2 v' P move`.
            move = np.outer(gossip_jump, disagreement.message)
            exchanges = 2 * _bilinear_form(disagreement.state, P, move)
            return -drift - exchanges

        forms = {
            _DISAGREEMENT_DECREASE: decrease,
            _DISAGREEMENT_BOUND: lambda P: _bilinear_form(bound.state_over_laplacian, P, bound.state),
            _GRADIENT_JUMP: lambda P: -_squared_jump(P, gradient_jump),
            _GOSSIP_JUMP: lambda P: -_squared_jump(P, gossip_jump),
        }
        return Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

    def _bound_of_gradient_jumps(self, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown number s that bounds the second-order change of `T = v' P Lam^+ v` by gradient events.

        An event adds `jump * e` to a node's state. If `s > jump' P jump`, the squares of these jumps raise T at a rate
        of at most `chi1 s |e|^2`. So the decrease of V loses this amount.
        """
        chi1 = self.network.chi1
        # `|e|^2` sums over the nodes. It has one part from their mean, and one from their disagreement.
        e_mean = variables_of.mean_decrease.gradient_plus_residual
        e_disagreement = variables_of.disagreement_decrease.gradient_plus_residual
        forms = {
            _MEAN_DECREASE: lambda s: -chi1 * s * np.outer(e_mean, e_mean),
            _DISAGREEMENT_DECREASE: lambda s: -chi1 * s * np.outer(e_disagreement, e_disagreement),
            _GRADIENT_JUMP: lambda s: s,  # the first term of `s - jump' P jump > 0`
        }
        return Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

    def _bound_of_gossip_jumps(self, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown number s that bounds the second-order change of `T = v' P Lam^+ v` by exchanges.

        An exchange adds `jump * (m_i - m_j)` to a node's state. If `s > jump' P jump`, the squares of these jumps raise
        T at a rate of at most `2 chi2 s <Lam m, m>`. So the decrease of V loses this amount.
        """
        chi2 = self.network.chi2
        m = variables_of.disagreement_decrease.message
        laplacian_m = variables_of.disagreement_decrease.laplacian_times_message
        forms = {
            _DISAGREEMENT_DECREASE: lambda s: -2 * chi2 * (s * _inner_product(laplacian_m, m)),
            _GOSSIP_JUMP: lambda s: s,  # the first term of `s - jump' P jump > 0`
        }
        return Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

    def _laplacian_multipliers(self, variables_of: _VariablesByInequality) -> Iterator[Multiplier]:
        """Yield the unknowns that link vectors x with `Lam x`, which are otherwise unrelated variables of the proof.

        There are two such vectors. One is `x = Lam^+ v` for the state v, with `Lam x = v`. The other is the message.
        """
        variables = variables_of.disagreement_decrease
        x = np.vstack([variables.state_over_laplacian, variables.message])
        laplacian_x = np.vstack([variables.state, variables.laplacian_times_message])
        yield self._eigenvalue_multiplier(_DISAGREEMENT_DECREASE, x, laplacian_x)

        # The lower bound of V involves no messages.
        variables = variables_of.disagreement_bound
        yield self._eigenvalue_multiplier(_DISAGREEMENT_BOUND, variables.state_over_laplacian, variables.state)

    def _eigenvalue_multiplier(self, inequality: int, x: Array, laplacian_x: Array) -> Multiplier:
        """Return the unknown matrix R with which one inequality uses the range `[low, high]` of Lam's eigenvalues.

        This range implies `(Lam x - low x)' R (Lam x - high x) <= 0` for every positive definite R. So the proof may
        add this term to the inequality.
        """
        low = 1 / self.network.chi1  # the smallest positive eigenvalue: deviations from the mean avoid the eigenvalue 0
        high = self.network.eigenvalue_bound
        forms = {inequality: eigenvalue_form(x, laplacian_x, low, high)}
        return Multiplier(basis=symmetric_basis(len(x)), cone="definite", forms=forms)

    def _convexity_multiplier(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown that brings in the smoothness and strong convexity of the nodes' functions.

        It is a row of five positive numbers, the `_FunctionWeights`. Two weight the convexity inequalities in the
        decrease of V, two weight them in its lower bound, and the last is the a of the term `a F` of V.
        """
        L = self.network.L
        factors = smooth_convexity(L, self.network.mu)
        mean_decrease, disagreement_decrease, mean_bound, disagreement_bound = variables_of
        forms = {
            _MEAN_DECREASE: lambda row: _function_terms_in_decrease(row, mean_decrease, factors, L),
            _DISAGREEMENT_DECREASE: lambda row: _function_terms_in_decrease(row, disagreement_decrease, factors, L),
            _MEAN_BOUND: lambda row: _function_terms_in_bound(row, mean_bound, factors),
            _DISAGREEMENT_BOUND: lambda row: _function_terms_in_bound(row, disagreement_bound, factors),
        }
        # A quadratic form cannot contain the function value F. So the basis only spans the weights that cancel it.
        basis = _basis_of_function_weights(speed, value_factor=factors.linear)
        return Multiplier(basis=basis, cone="positive", forms=forms)


@dataclass(frozen=True, eq=False)
class _Variables:
    """A table, and the rows of its quantities over the `d` variables of one inequality.

    Attributes:
        table: the table.
        state: `[p, d]`, the state v.
        gradient: `[d]`, the gradient u.
        laplacian_times_message: `[d]`, Lam times the message.
        state_over_laplacian: `[p, d]`, the state divided by Lam.
    """

    table: Table
    state: Array
    gradient: Array
    laplacian_times_message: Array
    state_over_laplacian: Array

    @classmethod
    def of(cls, table: Table, n_variables: int) -> _Variables:
        """Return the variables of an inequality as unit rows: variable k has a 1 in column k.

        The variables are the p entries of the state v, the gradient, the p entries of `Lam^+ v`, and `Lam m`. An
        inequality only has the first `n_variables` of them. The rows of the others are 0.
        """
        p = len(table.flow)
        rows = identity(p + 1 + p + 1)[:, :n_variables].astype(table.flow.dtype)
        return cls(
            table,
            state=rows[:p],
            gradient=rows[p],
            state_over_laplacian=rows[p + 1 : -1],
            laplacian_times_message=rows[-1],
        )

    @property
    def gradient_plus_residual(self) -> Array:
        """The vector e by which a gradient event multiplies its jump."""
        return self.gradient + self.table.residual @ self.state

    @property
    def message(self) -> Array:
        """The message m."""
        return self.table.message @ self.state

    @property
    def point(self) -> Array:
        """The point at which the gradient is computed."""
        return self.table.point @ self.state

    def drift(self, P: Array, left: Array, speed: Any) -> Array:
        """Return the matrix of the quadratic form `speed T + dT/dt`, for `T = left' P v` with the state v.

        `dT/dt` is only the first-order change by the flow and by gradient events. `left` is v or `Lam^+ v`. In both
        cases, T is a symmetric form in v, so `dT/dt = 2 left' P dv/dt`.
        """
        v, e = self.state, self.gradient_plus_residual
        # Gradient events have the rate 1, and each one adds `gradient_jump * e`.
        dv_dt = self.table.flow @ v + np.outer(self.table.gradient_jump, e)
        return _bilinear_form(left, P, speed * v + 2 * dv_dt)

    def squared_gradient_jumps(self, P: Array, jump: Array) -> Array:
        """Return the matrix of the quadratic form `d' P d`, for the change `d = jump * e` at a gradient event."""
        e = self.gradient_plus_residual
        return _squared_jump(P, jump) * _inner_product(e, e)

    def first_order_of_exchanges(self, P: Array) -> Array:
        """Return the matrix of the quadratic form `2 v' P dv/dt`, the first-order change of `v' P v` by exchanges.

        An exchange with node j adds `gossip_jump * (m_i - m_j)` to the state of node i. Summed over all j with their
        rates, these differences are `Lam m`, by the definition of the Laplacian.
        """
        dv_dt = np.outer(self.table.gossip_jump, self.laplacian_times_message)
        return 2 * _bilinear_form(self.state, P, dv_dt)

    def second_order_of_exchanges(self, P: Array) -> Array:
        """Return the matrix of the quadratic form for the second-order change of `v' P v` by exchanges.

        An exchange moves both of its nodes, and each move adds `(gossip_jump' P gossip_jump) |m_i - m_j|^2`.
        """
        # The sum of `|m_i - m_j|^2` over the edges, with their rates, is `<Lam m, m>`.
        squared_differences = _inner_product(self.laplacian_times_message, self.message)
        return 2 * (_squared_jump(P, self.table.gossip_jump) * squared_differences)

    def bound_on_change_of_values(self, L: Any) -> Array:
        """Return an upper bound on the rate of change of the nodes' function values, as a quadratic form."""
        return self._value_change_without_exchanges(L) + self._value_change_by_exchanges(L)

    def _value_change_without_exchanges(self, L: Any) -> Array:
        """Return a quadratic form that bounds the change of the function values by the flow and by gradient events.

        If a node's point moves by d, its value rises by at most `<gradient, d> + L/2 |d|^2`. The flow is continuous, so
        it only has the first term.
        """
        table, e = self.table, self.gradient_plus_residual
        flow_move = table.point @ table.flow @ self.state  # the velocity of the point between events
        step = table.point @ table.gradient_jump  # a number: a gradient event moves the point by `step * e`
        first_order = _inner_product(self.gradient, flow_move + step * e)
        second_order = L / 2 * step**2 * np.outer(e, e)
        return first_order + second_order

    def _value_change_by_exchanges(self, L: Any) -> Array:
        """Return a quadratic form that bounds the change of the function values by exchanges.

        An exchange moves the point of node i by `d = step (m_i - m_j)`, and that of node j by -d. By smoothness, their
        two values rise by at most

            <d, gradient_i - gradient_j> + L |d|^2  =  step <m_i - m_j, w_i - w_j>,    with w = gradient + L step m.

        The sum over the edges, with their rates, is `step <Lam m, w>`.
        """
        step = self.table.point @ self.table.gossip_jump  # a number
        w = self.gradient + L * step * self.message
        return step * _inner_product(self.laplacian_times_message, w)


class _FunctionWeights(NamedTuple):
    """The five unknown weights with which the nodes' functions enter a proof.

    Convexity bounds the function value F from both sides, with a known number c and known quadratic forms Q:

        from below:  Q_below - c F <= 0
        from above:  Q_above + c F <= 0

    The proof adds both left sides to the decrease of V, and to the lower bound of V. That takes four weights. The fifth
    is the a of the term `a F` of V.
    """

    below_in_decrease: Any = 0
    above_in_decrease: Any = 0
    below_in_bound: Any = 0
    above_in_bound: Any = 0
    a: Any = 0

    @classmethod
    def of(cls, row: Array) -> _FunctionWeights:
        """Return the entries of a row `[..., 1, 5]` by name, each as `[..., 1, 1]`."""
        return cls(*np.split(row, len(cls._fields), axis=-1))


def _basis_of_function_weights(speed: Any, value_factor: Any) -> Array:
    """Return three rows `[3, 1, 5]` that span the `_FunctionWeights` for which the function value F cancels.

    With `c = value_factor`, the two convexity inequalities add `c (above - below) F` to an inequality. The term `a F`
    of V adds `-speed a F` to the decrease, and `a F` to the lower bound. So F cancels from both if:

        above_in_decrease = below_in_decrease + a speed / c
        below_in_bound    = above_in_bound    + a / c
    """
    solutions = [
        _FunctionWeights(above_in_decrease=1, below_in_decrease=1),
        _FunctionWeights(below_in_bound=1, above_in_bound=1),
        _FunctionWeights(a=1, above_in_decrease=speed / value_factor, below_in_bound=1 / value_factor),
    ]
    return np.array(solutions, dtype=object)[:, None, :]


def _function_terms_in_decrease(row: Array, variables: _Variables, factors: ConvexityFactors, L: Any) -> Array:
    """Return the quadratic form that the nodes' functions add to the decrease of V, for a `row` of five weights."""
    weights = _FunctionWeights.of(row)
    convexity = _convexity_with_optimum(weights.below_in_decrease, weights.above_in_decrease, variables, factors)
    # V contains `a F`, for the sum F of the function values. So any rise of F counts against the decrease of V.
    return convexity - weights.a * variables.bound_on_change_of_values(L)


def _function_terms_in_bound(row: Array, variables: _Variables, factors: ConvexityFactors) -> Array:
    """Return the quadratic form that the nodes' functions add to the lower bound of V, for a `row` of five weights."""
    weights = _FunctionWeights.of(row)
    return _convexity_with_optimum(weights.below_in_bound, weights.above_in_bound, variables, factors)


def _convexity_with_optimum(below: Array, above: Array, variables: _Variables, factors: ConvexityFactors) -> Array:
    """Return the weighted sum of the two convexity inequalities between the current point and the optimum.

    One bounds the value at the current point from below, and the other from above. `below` and `above` are their
    weights, each `[..., 1, 1]`. The result is the matrix of a quadratic form.
    """
    weighted_sum = convexity_form(variables.point[None], variables.gradient[None], factors)
    # Entry (i, j) weights the inequality `f_i - f_j >= ...`. Point 0 is the current one, and point 1 is the optimum.
    zero = np.zeros_like(below)
    return weighted_sum(np.block([[zero, below], [above, zero]]))


def _bilinear_form(left: Array, P: Array, right: Array) -> Array:
    """Return the symmetric matrix of the quadratic form `left' P right`."""
    return symmetrised(left.T @ P @ right)


def _squared_jump(P: Array, jump: Array) -> Array:
    """Return `jump' P jump` as `[..., 1, 1]`."""
    return jump[None] @ P @ jump[:, None]


def _inner_product(a: Array, b: Array) -> Array:
    """Return the symmetric matrix of the quadratic form `<a, b>`, for two vectors given as rows of coefficients."""
    return symmetrised(np.outer(a, b))
