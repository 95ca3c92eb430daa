"""Inequalities of a proof for asynchronous methods, whose events follow Poisson processes.

The proof needs a function `V` of all nodes' states whose expectation decreases as `exp(-speed t)`. `Lam` is the
Laplacian of the communication rates, J is the average over nodes, and F is the sum of the nodes' functions minus their
tangents at the minimiser. The function

    V = v' (J x P1 + (I - J) x P2 + Lam^+ x P3) v + a F(point)

changes by the flow between events, by a jump at each gradient event of a node (rate 1), and by another jump at each
exchange (at the rate of the edge). The constants of the network bound the quadratic form of `Lam^+` at a jump: by
`chi1` for a gradient event, and by `2 chi2` for an exchange. In a direction of disagreement, `Lam` is a number between
its extreme eigenvalues. `v / Lam` and `Lam m`, with the message m, are separate variables that satisfy this bound.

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
    Form,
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
    """Split a method's coefficients into minimal exact tables for the nodes' mean and for their disagreement.

    Raises:
        Unsupported: the table has features without a known inequality, or the minimiser is not a fixed point.
    """
    _refuse_unsupported_features(dynamics)
    table, start_columns, tolerance = _in_fractions(dynamics)  # numbers below `tolerance` count as 0
    # Each vector says how much of x0, of the node's gradient, or of the mean gradient the variables start with.
    x0, own_gradient, mean_gradient = start_columns
    readouts = [table.point, table.residual, table.output]

    # Averaged over the nodes, their own gradients are the mean gradient, and exchanges cancel.
    entering_mean = [table.gradient_jump, x0, own_gradient + mean_gradient]
    mean = _minimal_table(table, entering=entering_mean, readouts=readouts, tolerance=tolerance)

    # Of the start, only what differs between the nodes enters their disagreement.
    differing_starts = [own_gradient] if common_start else [x0, own_gradient]
    entering_disagreement = [table.gradient_jump, table.gossip_jump, *differing_starts]
    disagreement = _minimal_table(
        table, entering=entering_disagreement, readouts=[*readouts, table.message], tolerance=tolerance
    )

    _check_minimiser_is_fixed_point(mean, disagreement, tolerance)
    return replace(mean, gossip_jump=0 * mean.gossip_jump), disagreement  # exchanges do not change the mean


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

    The two tables describe the nodes' mean, and their deviations from it. They are linear, so a test with 1 covers
    every nonzero value. At the minimiser:

    - The mean model may be nonzero, and the mean gradient is 0.
    - The gradients deviate from their mean, but the models and the messages do not.
    """
    mean_stays = _has_fixed_point(mean, point=1, gradient=0, must_be_zero=[], tolerance=tolerance)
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
    """Return a method's table of coefficients with as few variables as possible.

    `entering` has the vectors that are added to the state (starts and jumps). `readouts` has the rows that read from
    it, such as the output. Numbers below `tolerance` count as 0.
    """
    # Keep the directions that the flow can reach from the entering vectors.
    old_from_reachable = invariant_space(table.flow, np.stack(entering).T, tolerance)  # [old, reachable]
    reachable_from_old = _left_inverse(old_from_reachable, tolerance)
    reachable_flow = reachable_from_old @ table.flow @ old_from_reachable
    reachable_readouts = np.stack(readouts) @ old_from_reachable

    # Of these, keep those that ever influence a readout. `invariant_space` takes columns, hence the transposes.
    new_from_reachable = invariant_space(reachable_flow.T, reachable_readouts.T, tolerance).T  # [new, reachable]
    reachable_from_new = _right_inverse(new_from_reachable, tolerance)
    return table.in_coordinates(
        new_from_old=new_from_reachable @ reachable_from_old, old_from_new=old_from_reachable @ reachable_from_new
    )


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
    """Return whether some state v satisfies these linear equations, up to `tolerance`.

    - The flow leaves v unchanged: `flow @ v = 0`.
    - A gradient event leaves v unchanged: `residual @ v = -gradient`.
    - The point of the gradient and the output both equal `point`.
    - Each row of `must_be_zero` gives `row @ v = 0`.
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
_MEAN_DECREASE, _DISAGREEMENT_DECREASE, _MEAN_BOUND, _DISAGREEMENT_BOUND, _GRADIENT_JUMP, _EXCHANGE_JUMP = range(6)


class _VariablesByInequality(NamedTuple):
    """The rows over the variables of the first four inequalities, in their order."""

    mean_decrease: _Variables
    disagreement_decrease: _Variables
    mean_bound: _Variables
    disagreement_bound: _Variables


@dataclass(frozen=True, eq=False)
class EventInequalities:
    """The inequalities: decrease of `V` for the mean and the disagreement, lower bounds of both, and two scalars."""

    limit: ClassVar[float] = 8.0  # upper limit of the search for a speed
    network: Network
    mean: Table
    disagreement: Table

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the six matrices, which have a row for each variable of their inequality.

        v is the state, u the gradient, m the message, and Lam the Laplacian of the rates.
        """
        p = len(self.mean.flow)
        q = len(self.disagreement.flow)
        mean_decrease = mean_bound = p + 1  # v, u
        disagreement_decrease = 2 * q + 2  # v, u, v / Lam, Lam m
        disagreement_bound = 2 * q + 1  # v, u, v / Lam
        gradient_jump = exchange_jump = 1
        return mean_decrease, disagreement_decrease, mean_bound, disagreement_bound, gradient_jump, exchange_jump

    def in_floats(self) -> EventInequalities:
        return replace(
            self,
            network=self.network.in_floats(),
            mean=self.mean.in_floats(),
            disagreement=self.disagreement.in_floats(),
        )

    def multipliers(self, speed: Any) -> Iterator[Multiplier]:
        """Yield the unknowns of a proof that the Lyapunov function V decreases as `exp(-speed t)`.

        Each unknown comes with its terms in six inequalities. V must decrease, and have a lower bound, both for the
        nodes' mean and for their disagreement. The last two inequalities bound how much a gradient event and
        an exchange raise the term of V with the inverse Laplacian.
        """
        sizes = self.sizes
        variables_of = _VariablesByInequality(
            mean_decrease=_Variables.of(self.mean, sizes[_MEAN_DECREASE]),
            disagreement_decrease=_Variables.of(self.disagreement, sizes[_DISAGREEMENT_DECREASE]),
            mean_bound=_Variables.of(self.mean, sizes[_MEAN_BOUND]),
            disagreement_bound=_Variables.of(self.disagreement, sizes[_DISAGREEMENT_BOUND]),
        )
        # The matrices of the three quadratic terms of V.
        yield self._weight_of_mean(speed, variables_of)
        yield self._weight_of_disagreement(speed, variables_of)
        yield self._weight_over_laplacian(speed, variables_of)
        # The weights of the known facts about events, about the nodes' functions, and about the Laplacian.
        yield from self._bounds_of_jumps(variables_of)
        yield self._convexity_multiplier(speed, variables_of)
        yield from self._laplacian_multipliers(variables_of)

    def _weight_of_mean(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `v' P v` of the Lyapunov function, where v is the nodes' mean state.

        The result says what P adds to each inequality, as a function of P. A gradient event adds `jump * e` to one
        node's state, where e is the gradient plus a residual. The square of this change counts with the factor 1/n.
        """
        jump = self.mean.gradient_jump
        one_over_n = self.network.one_over_n

        def squared_jumps(P: Array, variables: _Variables) -> Array:
            e = variables.gradient_plus_residual
            return one_over_n * _scaled_product(_squared_jump(P, jump), e, e)

        def mean_decrease(P: Array) -> Array:
            variables = variables_of.mean_decrease
            first_order_change = variables.drift(P, variables.state, speed)  # includes `speed v' P v`
            return -first_order_change - squared_jumps(P, variables)

        forms = {
            _MEAN_DECREASE: mean_decrease,
            # The squares of e are summed over the nodes, so the disagreement in e counts, too.
            _DISAGREEMENT_DECREASE: lambda P: -squared_jumps(P, variables_of.disagreement_decrease),
            _MEAN_BOUND: lambda P: _bilinear_form(variables_of.mean_bound.state, P, variables_of.mean_bound.state),
        }
        return Multiplier(basis=symmetric_basis(len(jump)), cone="free", forms=forms)

    def _weight_of_disagreement(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `v' P v` of the Lyapunov function, for the nodes' disagreement v.

        The result says what P adds to each inequality, as a function of P. A gradient event adds `gradient_jump * e` to
        one node's state, where e is the gradient plus a residual. The square of this change counts with the factor
        1 - 1/n.
        """
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump
        share_of_other_nodes = 1 - self.network.one_over_n

        def squared_gradient_jumps(P: Array, variables: _Variables) -> Array:
            e = variables.gradient_plus_residual
            return share_of_other_nodes * _scaled_product(_squared_jump(P, gradient_jump), e, e)

        def decrease(P: Array) -> Array:
            """Return `-(speed * T + expected rate of change of T)` for the term `T = v' P v`, as a quadratic form."""
            variables = variables_of.disagreement_decrease
            m, laplacian_m = variables.message, variables.laplacian_times_message
            drift = variables.drift(P, variables.state, speed)  # includes `speed * T`
            without_exchanges = drift + squared_gradient_jumps(P, variables)
            first_order_exchanges = variables.exchange(P, laplacian_m)
            # An exchange moves both of its nodes, which gives the factor 2.
            squared_exchanges = 2 * _scaled_product(_squared_jump(P, gossip_jump), laplacian_m, m)
            return -(without_exchanges + first_order_exchanges + squared_exchanges)

        def lower_bound(P: Array) -> Array:
            v = variables_of.disagreement_bound.state
            return _bilinear_form(v, P, v)

        forms = {
            # The squares of e are summed over the nodes, so the mean of e counts, too.
            _MEAN_DECREASE: lambda P: -squared_gradient_jumps(P, variables_of.mean_decrease),
            _DISAGREEMENT_DECREASE: decrease,
            _DISAGREEMENT_BOUND: lower_bound,
        }
        return Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

    def _weight_over_laplacian(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown matrix P of the term `v' P Lam^+ v` of the Lyapunov function.

        v is the nodes' disagreement, and `Lam^+` the pseudo-inverse of the rates' Laplacian. The result says what P
        adds to each inequality. Two scalar inequalities bound the squares of the jumps at gradient events and
        exchanges.
        """
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump

        def decrease(P: Array) -> Array:
            """Return `-(speed * T + rate of change of T)` for `T = v' P Lam^+ v`, without the squares of the jumps.

            v is the nodes' disagreement, and `Lam^+` the pseudo-inverse of the Laplacian Lam.
            """
            variables = variables_of.disagreement_decrease
            drift = variables.drift(P, variables.state_over_laplacian, speed)  # includes `speed * T`
            # An exchange applies Lam to the message, which cancels `Lam^+`.
            first_order_exchanges = variables.exchange(P, variables.message)
            return -drift - first_order_exchanges

        def lower_bound(P: Array) -> Array:
            variables = variables_of.disagreement_bound
            return _bilinear_form(variables.state_over_laplacian, P, variables.state)

        forms = {
            _DISAGREEMENT_DECREASE: decrease,
            _DISAGREEMENT_BOUND: lower_bound,
            _GRADIENT_JUMP: lambda P: -_squared_jump(P, gradient_jump),
            _EXCHANGE_JUMP: lambda P: -_squared_jump(P, gossip_jump),
        }
        return Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

    def _bounds_of_jumps(self, variables_of: _VariablesByInequality) -> Iterator[Multiplier]:
        """Yield two positive unknowns s, one for gradient events and one for exchanges.

        Each s is an upper bound of `jump' P jump`, for the Lyapunov function's term `v' P Lam^+ v`. Lam is the
        Laplacian of the rates. The squared jumps then raise this term by at most:

        - `chi1 s e^2` for gradient events, where e is the gradient plus a residual;
        - `2 chi2 s m Lam m` for exchanges, where m is the message.
        """
        mean = variables_of.mean_decrease
        disagreement = variables_of.disagreement_decrease
        chi1, chi2 = self.network.chi1, self.network.chi2

        def cost_of_gradient_events(s: Array, variables: _Variables) -> Array:
            e = variables.gradient_plus_residual
            return -chi1 * s * np.outer(e, e)

        def cost_of_exchanges(s: Array) -> Array:
            return -2 * chi2 * _scaled_product(s, disagreement.laplacian_times_message, disagreement.message)

        gradient_forms = {
            _MEAN_DECREASE: lambda s: cost_of_gradient_events(s, mean),
            _DISAGREEMENT_DECREASE: lambda s: cost_of_gradient_events(s, disagreement),
            _GRADIENT_JUMP: lambda s: s,
        }
        yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=gradient_forms)
        exchange_forms = {_DISAGREEMENT_DECREASE: cost_of_exchanges, _EXCHANGE_JUMP: lambda s: s}
        yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=exchange_forms)

    def _laplacian_multipliers(self, variables_of: _VariablesByInequality) -> Iterator[Multiplier]:
        """Yield the multipliers for the fact that the eigenvalues of the Laplacian Lam lie between `low` and `high`.

        The proof treats a vector x and `Lam x` as separate variables, and `eigenvalue_form` states the fact for such
        pairs.
        """
        low = 1 / self.network.chi1  # the smallest positive eigenvalue: deviations from the mean avoid the eigenvalue 0
        high = self.network.eigenvalue_bound

        def multiplier(inequality: int, x: Array, laplacian_x: Array) -> Multiplier:
            return Multiplier(
                symmetric_basis(len(x)), "definite", {inequality: eigenvalue_form(x, laplacian_x, low, high)}
            )

        # The decrease has two pairs: (v / Lam, v) for the state v, and (m, Lam m) for the message m.
        decrease = variables_of.disagreement_decrease
        yield multiplier(
            _DISAGREEMENT_DECREASE,
            x=np.vstack([decrease.state_over_laplacian, decrease.message]),
            laplacian_x=np.vstack([decrease.state, decrease.laplacian_times_message]),
        )
        # The lower bound involves no messages.
        yield multiplier(
            _DISAGREEMENT_BOUND,
            x=variables_of.disagreement_bound.state_over_laplacian,
            laplacian_x=variables_of.disagreement_bound.state,
        )

    def _convexity_multiplier(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the unknown weights of the convexity inequalities, and of the Lyapunov function's values of f.

        The weights form one matrix, whose layout `_basis_of_function_weights` describes.
        """
        L = self.network.L
        factors = smooth_convexity(L, self.network.mu)
        basis = _basis_of_function_weights(speed, value_factor=factors.linear)
        forms = {
            _MEAN_DECREASE: _function_terms_in_decrease(variables_of.mean_decrease, factors, L),
            _DISAGREEMENT_DECREASE: _function_terms_in_decrease(variables_of.disagreement_decrease, factors, L),
            _MEAN_BOUND: _function_terms_in_bound(variables_of.mean_bound, factors),
            _DISAGREEMENT_BOUND: _function_terms_in_bound(variables_of.disagreement_bound, factors),
        }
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
        """Return each variable of an inequality as a unit row of length `n_variables`.

        The order is: state v, gradient u, v / Lam, Lam m. Lam is the Laplacian, and m the message.

        Only the decrease of the disagreement has all four. The mean has no v / Lam, so these rows are empty. Without
        Lam m, the last row is a placeholder: the lower bounds never read it, and the mean multiplies it by 0.
        """
        unit_rows = identity(n_variables).astype(table.flow.dtype)
        p = len(table.flow)  # the length of v
        return cls(
            table,
            state=unit_rows[:p],
            gradient=unit_rows[p],
            state_over_laplacian=unit_rows[p + 1 : 2 * p + 1],
            laplacian_times_message=unit_rows[-1],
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
        """Return `speed * T` plus the first-order change of `T = left' P v` by the flow and by gradient events.

        `left` is the state v, or `v / Lam`. Both factors of T change alike, so T changes by `2 left' P dv`.
        """
        dv = self.table.flow @ self.state + np.outer(self.table.gradient_jump, self.gradient_plus_residual)
        return symmetrised(left.T @ P @ (speed * self.state + 2 * dv))

    def exchange(self, P: Array, weight: Array) -> Array:
        """Return `2 v' P gossip_jump weight`, the first-order change of a term of the Lyapunov function by exchanges.

        With the message m, `weight` is `Lam m` for the term `v' P v`, and m for the term `v' P Lam^+ v`.
        """
        return 2 * symmetrised(self.state.T @ P @ np.outer(self.table.gossip_jump, weight))

    def bound_on_change_of_values(self, L: Any) -> Array:
        """Return an upper bound on the change of the function values, as a symmetric quadratic form.

        A move d of the gradient's point changes a function by at most `<gradient, d> + L/2 |d|^2`. The continuous flow
        only has the first term, and the jumps at events have both.
        """
        table = self.table
        gradient = self.gradient
        flow_move = table.point @ table.flow @ self.state

        # A gradient event moves the point by `gradient_step * e`.
        gradient_step = table.point @ table.gradient_jump
        e = self.gradient_plus_residual
        first_order = symmetrised(np.outer(gradient, flow_move + gradient_step * e))
        second_order = L / 2 * gradient_step**2 * np.outer(e, e)

        # An exchange moves the point by `gossip_step` times the difference of two messages m. The sum of both terms
        # over the edges is `gossip_step <Lam m, gradient> + L gossip_step^2 <Lam m, m>`.
        gossip_step = table.point @ table.gossip_jump
        m, laplacian_m = self.message, self.laplacian_times_message
        exchanges = gossip_step * symmetrised(np.outer(laplacian_m, gradient + L * gossip_step * m))
        return first_order + second_order + exchanges


# The diagonal blocks of the matrix of `_basis_of_function_weights`.
_IN_DECREASE = slice(0, 2)
_IN_BOUND = slice(2, 4)
_OF_VALUES = slice(4, 5)


def _basis_of_function_weights(speed: Any, value_factor: Any) -> Array:
    """Return three `[5, 5]` matrices that span the weights of convexity inequalities and of function values f.

    Each matrix has three diagonal blocks:

    - 2 x 2 for the decrease of the Lyapunov function V at the rate `speed`;
    - 2 x 2 for the lower bound of V;
    - 1 x 1 for the weight a of the term `a f` of V.

    In a 2 x 2 block, entry (0, 1) weights the inequality from the current point to the optimum, and (1, 0) the opposite
    one. These inequalities contain f with the coefficient `value_factor`, and with opposite signs.
    """
    # With equal weights in both directions, f cancels.
    both_directions = [[0, 1], [1, 0]]
    for_decrease = np.zeros((5, 5), object)
    for_decrease[_IN_DECREASE, _IN_DECREASE] = both_directions
    for_bound = np.zeros((5, 5), object)
    for_bound[_IN_BOUND, _IN_BOUND] = both_directions

    # The term `a f` brings `speed a f` into the decrease, and `a f` into the bound. One direction cancels each.
    for_values = np.zeros((5, 5), object)
    for_values[_OF_VALUES, _OF_VALUES] = 1
    current_point, optimum = 0, 1
    for_values[_IN_DECREASE, _IN_DECREASE][optimum, current_point] = speed / value_factor
    for_values[_IN_BOUND, _IN_BOUND][current_point, optimum] = 1 / value_factor
    return np.stack([for_decrease, for_bound, for_values])


def _function_terms_in_decrease(variables: _Variables, factors: ConvexityFactors, L: Any) -> Form:
    """Return the terms that the nodes' functions add to the decrease of V, as a function of the matrix of weights.

    These are the convexity inequalities, minus a bound on the change of the function values in V.
    """
    convexity_terms = _convexity_with_optimum(variables, factors)

    def form(weights: Array) -> Array:
        convexity_weights = weights[..., _IN_DECREASE, _IN_DECREASE]
        weight_of_values = weights[..., _OF_VALUES, _OF_VALUES]
        return convexity_terms(convexity_weights) - weight_of_values * variables.bound_on_change_of_values(L)

    return form


def _function_terms_in_bound(variables: _Variables, factors: ConvexityFactors) -> Form:
    """Return the convexity inequalities in the lower bound of V, as a function of the matrix of weights."""
    convexity_terms = _convexity_with_optimum(variables, factors)
    return lambda weights: convexity_terms(weights[..., _IN_BOUND, _IN_BOUND])


def _convexity_with_optimum(variables: _Variables, factors: ConvexityFactors) -> Form:
    """Return the sum of the inequalities between the current point and the optimum, for 2 x 2 weights."""
    return convexity_form(variables.point[None], variables.gradient[None], factors)


def _bilinear_form(left: Array, P: Array, right: Array) -> Array:
    """Return the symmetric matrix of the quadratic form `left' P right`."""
    return symmetrised(left.T @ P @ right)


def _squared_jump(P: Array, jump: Array) -> Array:
    """Return `jump' P jump` as `[..., 1, 1]`."""
    return jump[None] @ P @ jump[:, None]


def _scaled_product(number: Array, a: Array, b: Array) -> Array:
    """Return `number` `[..., 1, 1]` times the symmetric matrix of the product `(a @ x) (b @ x)` of two rows."""
    return number * symmetrised(np.outer(a, b))
