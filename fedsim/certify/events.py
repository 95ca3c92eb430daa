"""Inequalities of a proof for asynchronous methods, whose events follow Poisson processes.

The proof needs a function `V` of all nodes' states whose expectation decreases as `exp(-speed t)`. `Lam` is the
Laplacian of the communication rates, J is the average over nodes, and F is the sum of the nodes' functions minus their
tangents at the minimiser. The function

    V = v' (J x P1 + (I - J) x P2 + Lam^+ x P3) v + a F(point)

changes by the flow between events, by a jump at each gradient event of a node (rate 1), and by another jump at each
exchange (at the rate of the edge). The constants of the network bound the quadratic form of `Lam^+` at a jump: by
`chi1` for a gradient event, and by `2 chi2` for an exchange. In a direction of disagreement, `Lam` is a number between
its extreme eigenvalues. `v / Lam` and `Lam m`, with the message m, are separate variables that satisfy this bound.

The events change a node's state v as follows. `residual` and `message` are linear functions of v.

- A gradient event adds `gradient_jump * e`, where `e = gradient + residual`.
- An exchange (gossip) adds `gossip_jump * (m_i - m_j)`, where m is the `message` of each of the two nodes.

`v / Lam` is short for `Lam^+ v`, with the pseudo-inverse `Lam^+`.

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
    """Return two tables of a method's coefficients: one for the nodes' mean, and one for their disagreement.

    Both are in exact fractions, and have as few variables as possible (a minimal realisation). A direction of the state
    only stays if the vectors `entering` the state can reach it, and if it affects one of the `readouts`.

    Raises:
        Unsupported: the table has features without a known inequality, or the minimiser is not a fixed point.
    """
    _refuse_unsupported_features(dynamics)
    table, start_columns, tolerance = _in_fractions(dynamics)  # numbers below `tolerance` count as 0
    # These are coefficients, with one entry for each variable. A node's first state is their combination with its x0,
    # its own gradient and the mean gradient.
    x0, own_gradient, mean_gradient = start_columns
    # The method reads its state in these rows: where to take a gradient, what to add to it, and the output model.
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

    The two tables describe the nodes' mean, and their deviations from it.
    """
    # The mean model is the minimiser, and the mean gradient is 0. The tables are linear, so 1 stands for any value.
    mean_stays = _has_fixed_point(mean, point=1, gradient=0, must_be_zero=[], tolerance=tolerance)
    # The nodes' gradients deviate from their mean, but their models do not. Neither may their messages, or else an
    # exchange would move the nodes. The mean needs no such condition, because exchanges never change it.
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
        """Sizes of the matrices of the six inequalities, which have a row for each of their variables.

        The state v and `v / Lam` have one row for each variable of the table. The gradient u and `Lam m` have one row.
        """
        n_mean = len(self.mean.flow)
        n_disagreement = len(self.disagreement.flow)
        mean_decrease = mean_bound = n_mean + 1  # v, u
        disagreement_bound = n_disagreement + 1 + n_disagreement  # v, u, v / Lam
        disagreement_decrease = disagreement_bound + 1  # also Lam m
        gradient_jump = gossip_jump = 1  # these two inequalities compare numbers
        return mean_decrease, disagreement_decrease, mean_bound, disagreement_bound, gradient_jump, gossip_jump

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
        yield from self._bounds_of_jumps(variables_of)
        yield self._convexity_multiplier(speed, variables_of)
        yield from self._laplacian_multipliers(variables_of)

    def _multiplier_of_mean(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the `Multiplier` for the matrix P of the term `T = v' P v` of V, where v is the nodes' mean state.

        T enters the lower bound as it is. It enters the decrease as `-(speed T + expected rate of change of T)`.
        """
        jump = self.mean.gradient_jump
        one_over_n = self.network.one_over_n

        def squared_jumps(P: Array, variables: _Variables) -> Array:
            """Return `(1/n) (jump' P jump) e^2`, the second-order change of T by gradient events.

            An event adds `jump * e` at a single node. The share 1/n of its square belongs to the mean.
            """
            e = variables.gradient_plus_residual
            return one_over_n * _scaled_product(_squared_jump(P, jump), e, e)

        def decrease(P: Array) -> Array:
            variables = variables_of.mean_decrease
            drift = variables.drift(P, variables.state, speed)  # `speed T` plus the first-order change of T
            return -drift - squared_jumps(P, variables)

        forms = {
            _MEAN_DECREASE: decrease,
            # The squares of e are summed over the nodes, so the disagreement in e counts, too.
            _DISAGREEMENT_DECREASE: lambda P: -squared_jumps(P, variables_of.disagreement_decrease),
            _MEAN_BOUND: lambda P: _bilinear_form(variables_of.mean_bound.state, P, variables_of.mean_bound.state),
        }
        return Multiplier(basis=symmetric_basis(len(jump)), cone="free", forms=forms)

    def _multiplier_of_disagreement(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the `Multiplier` for the matrix P of the term `T = v' P v` of V, where v is the nodes' disagreement.

        T enters the lower bound as it is. It enters the decrease as `-(speed T + expected rate of change of T)`. A jump
        d changes T by `2 v' P d` (first order) plus `d' P d` (the squared jump).
        """
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump
        share_of_other_nodes = 1 - self.network.one_over_n

        def squared_gradient_jumps(P: Array, variables: _Variables) -> Array:
            """Return `(1 - 1/n) (gradient_jump' P gradient_jump) e^2`.

            An event adds `gradient_jump * e` at a single node. The share 1/n of its square belongs to the mean, and the
            rest to the disagreement.
            """
            e = variables.gradient_plus_residual
            return share_of_other_nodes * _scaled_product(_squared_jump(P, gradient_jump), e, e)

        def decrease(P: Array) -> Array:
            """Return `-(speed * T + expected rate of change of T)` for the term `T = v' P v`, as a quadratic form."""
            variables = variables_of.disagreement_decrease
            m, laplacian_m = variables.message, variables.laplacian_times_message
            # This is `speed * T`, plus the first-order change by the flow and by gradient events.
            drift = variables.drift(P, variables.state, speed)
            without_exchanges = drift + squared_gradient_jumps(P, variables)
            # Summed over the edges with their rates, the differences `m_i - m_j` give `Lam m`, and their squares give
            # `m' Lam m`. An exchange moves both of its nodes, so each square counts twice.
            first_order_exchanges = variables.exchange(P, laplacian_m)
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

    def _multiplier_over_laplacian(self, speed: Any, variables_of: _VariablesByInequality) -> Multiplier:
        """Return the `Multiplier` for the matrix P of the term `T = v' P Lam^+ v` of V, for the nodes' disagreement v.

        T enters the lower bound as it is. It enters the decrease as `-(speed T + expected rate of change of T)`, but
        here only with the first-order changes.

        The squared jumps take a detour through the scalar inequalities `s - jump' P jump > 0`. This multiplier supplies
        their part `-jump' P jump`. `_bounds_of_jumps` supplies s, and subtracts the squared jumps from the decrease.
        """
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump

        def decrease(P: Array) -> Array:
            """Return `-(speed * T + first-order change of T)`, as a quadratic form."""
            variables = variables_of.disagreement_decrease
            # This is `speed * T`, plus the change by the flow and by gradient events.
            drift = variables.drift(P, variables.state_over_laplacian, speed)
            # Exchanges move the state along `Lam m`. In T, `Lam^+` cancels this Lam, which leaves the message m.
            first_order_exchanges = variables.exchange(P, variables.message)
            return -drift - first_order_exchanges

        def lower_bound(P: Array) -> Array:
            variables = variables_of.disagreement_bound
            return _bilinear_form(variables.state_over_laplacian, P, variables.state)

        forms = {
            _DISAGREEMENT_DECREASE: decrease,
            _DISAGREEMENT_BOUND: lower_bound,
            _GRADIENT_JUMP: lambda P: -_squared_jump(P, gradient_jump),
            _GOSSIP_JUMP: lambda P: -_squared_jump(P, gossip_jump),
        }
        return Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

    def _bounds_of_jumps(self, variables_of: _VariablesByInequality) -> Iterator[Multiplier]:
        """Yield two positive unknowns s, one for gradient events and one for exchanges.

        Each s is an upper bound of `jump' P jump`, for the term `v' P Lam^+ v` of V. The scalar inequality
        `s - jump' P jump > 0` ensures this. It gets s from here, and the rest from the multiplier of P.

        With the network's constants chi1 and chi2, the squared jumps then raise this term of V by at most:

        - `chi1 s e^2` for gradient events;
        - `2 chi2 s m' Lam m` for exchanges.

        These amounts are subtracted from the decrease of V.
        """
        mean = variables_of.mean_decrease
        disagreement = variables_of.disagreement_decrease
        chi1, chi2 = self.network.chi1, self.network.chi2

        def minus_gradient_rise(s: Array, variables: _Variables) -> Array:
            e = variables.gradient_plus_residual
            return -chi1 * s * np.outer(e, e)

        def minus_exchange_rise(s: Array) -> Array:
            return -2 * chi2 * _scaled_product(s, disagreement.laplacian_times_message, disagreement.message)

        # The sum of e^2 over the nodes splits into a part for the mean of e, and one for its disagreement.
        gradient_forms = {
            _MEAN_DECREASE: lambda s: minus_gradient_rise(s, mean),
            _DISAGREEMENT_DECREASE: lambda s: minus_gradient_rise(s, disagreement),
            _GRADIENT_JUMP: lambda s: s,
        }
        yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=gradient_forms)
        exchange_forms = {_DISAGREEMENT_DECREASE: minus_exchange_rise, _GOSSIP_JUMP: lambda s: s}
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
        """Return the `Multiplier` that brings in the smoothness and strong convexity of the nodes' functions.

        Its value is one matrix with the weights of the convexity inequalities, and with the weight a of the term `a F`
        of V. They are not independent: a quadratic form cannot contain the function value F, so the inequalities must
        cancel it. In the decrease, F comes with the factor `speed * a`, which is why the basis depends on the speed.
        """
        L = self.network.L
        factors = smooth_convexity(L, self.network.mu)
        # `factors.linear` is the coefficient of the function values in a convexity inequality.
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

        The full list is: state v (p rows), gradient u, `v / Lam` (p rows), `Lam m`. Smaller inequalities only have the
        beginning of this list:

        - `2 p + 2` variables: all of them. This is the inequality for the decrease of V in the nodes' disagreement.
        - `2 p + 1` variables: no `Lam m`. This is the lower bound of V in the disagreement.
        - `p + 1` variables: only v and u. These are the two inequalities for the nodes' mean.
        """
        unit_rows = identity(n_variables).astype(table.flow.dtype)
        p = len(table.flow)  # the length of v
        return cls(
            table,
            state=unit_rows[:p],
            gradient=unit_rows[p],
            state_over_laplacian=unit_rows[p + 1 : 2 * p + 1],  # empty if the inequality ends after u
            # Without `Lam m`, this is the row of another variable. That is harmless: lower bounds do not read it, and
            # for the mean it is multiplied by a gossip jump of 0.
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
        """Return `speed * T` plus the first-order change of a term T of V by the flow and by gradient events.

        T is `left' P v`, where `left` is the state v, or `Lam^+ v`. In both cases, T is a symmetric quadratic form in
        v, because P and `Lam^+` are symmetric. So a change dv of the state changes T by `2 left' P dv`.
        """
        # Gradient events have the rate 1, and each one adds `gradient_jump * e`.
        dv = self.table.flow @ self.state + np.outer(self.table.gradient_jump, self.gradient_plus_residual)
        return symmetrised(left.T @ P @ (speed * self.state + 2 * dv))

    def exchange(self, P: Array, weight: Array) -> Array:
        """Return the first-order change of a term of V by exchanges, as the symmetric matrix of a quadratic form.

        The form is `2 (v' P gossip_jump) w`, and the argument `weight` is the row of the variable w. Exchanges move the
        state by `gossip_jump * Lam m`, for the message m. So w depends on the term:

        - For `v' P v`, it is `Lam m`.
        - For `v' P Lam^+ v`, it is m, because `Lam^+` cancels Lam.
        """
        return 2 * symmetrised(self.state.T @ P @ np.outer(self.table.gossip_jump, weight))

    def bound_on_change_of_values(self, L: Any) -> Array:
        """Return an upper bound on the change of the function values, as a symmetric quadratic form.

        A move d of the gradient's point changes a function by at most `<gradient, d> + L/2 |d|^2`. The continuous flow
        only has the first term, and the jumps at events have both.
        """
        table = self.table
        gradient = self.gradient
        # `table.point` is a row. Multiplying it by a change of the state gives the move of the point.
        flow_move = table.point @ table.flow @ self.state

        # A gradient event adds `gradient_jump * e` to the state, so it moves the point by `gradient_step * e`.
        gradient_step = table.point @ table.gradient_jump
        e = self.gradient_plus_residual
        first_order = symmetrised(np.outer(gradient, flow_move + gradient_step * e))
        second_order = L / 2 * gradient_step**2 * np.outer(e, e)

        # An exchange moves the points of both its nodes, each by `gossip_step` times the difference of their messages
        # m. So the term with L/2 occurs twice, and the sum over the edges is
        # `gossip_step <Lam m, gradient> + L gossip_step^2 <Lam m, m>`.
        gossip_step = table.point @ table.gossip_jump
        m, laplacian_m = self.message, self.laplacian_times_message
        exchanges = gossip_step * symmetrised(np.outer(laplacian_m, gradient + L * gossip_step * m))
        return first_order + second_order + exchanges


# The diagonal blocks of the matrix of `_basis_of_function_weights`.
_DECREASE_SLICE = slice(0, 2)
_BOUND_SLICE = slice(2, 4)
_VALUE_SLICE = slice(4, 5)


def _basis_of_function_weights(speed: Any, value_factor: Any) -> Array:
    """Return a basis `[3, 5, 5]` of the weights with which the function value F cancels from the inequalities.

    F is the value at the current point, and is 0 at the optimum. Convexity gives two facts, with quadratic forms Q:

        entry (0, 1):   value_factor F >= Q_01
        entry (1, 0):  -value_factor F >= Q_10

    A matrix of weights has three diagonal blocks:

    - 2 x 2, the weights of these two facts in the decrease of the Lyapunov function V at the rate `speed`;
    - 2 x 2, their weights in the lower bound of V;
    - 1 x 1, the weight a of the term `a F` of V.
    """
    # With equal weights of both facts, F cancels.
    both_directions = [[0, 1], [1, 0]]
    for_decrease = np.zeros((5, 5), object)
    for_decrease[_DECREASE_SLICE, _DECREASE_SLICE] = both_directions
    for_bound = np.zeros((5, 5), object)
    for_bound[_BOUND_SLICE, _BOUND_SLICE] = both_directions

    # The third basis matrix has a = 1.
    for_values = np.zeros((5, 5), object)
    for_values[_VALUE_SLICE, _VALUE_SLICE] = 1
    # The decrease then contains `-speed F`, which the fact (1, 0) replaces by a quadratic form.
    for_values[_DECREASE_SLICE, _DECREASE_SLICE] = [[0, 0], [speed / value_factor, 0]]
    # The lower bound contains `+F`, which the fact (0, 1) replaces.
    for_values[_BOUND_SLICE, _BOUND_SLICE] = [[0, 1 / value_factor], [0, 0]]
    return np.stack([for_decrease, for_bound, for_values])


def _function_terms_in_decrease(variables: _Variables, factors: ConvexityFactors, L: Any) -> Form:
    """Return the `Form` by which the nodes' objectives enter the inequality for the decrease of V.

    The form takes a `[..., 5, 5]` matrix of unknown weights, and reads two of its diagonal blocks. It returns the
    weighted convexity inequalities, minus a bound on the change of the term `a F` of V.

    `factors` are the known coefficients inside a convexity inequality, which follow from L and mu.
    """
    convexity_terms = _convexity_with_optimum(variables, factors)

    def form(weights: Array) -> Array:
        convexity_weights = weights[..., _DECREASE_SLICE, _DECREASE_SLICE]  # [..., 2, 2]
        weight_of_values = weights[..., _VALUE_SLICE, _VALUE_SLICE]  # a, as [..., 1, 1]
        return convexity_terms(convexity_weights) - weight_of_values * variables.bound_on_change_of_values(L)

    return form


def _function_terms_in_bound(variables: _Variables, factors: ConvexityFactors) -> Form:
    """Return the convexity inequalities in the lower bound of V, as a function of the matrix of weights."""
    convexity_terms = _convexity_with_optimum(variables, factors)
    return lambda weights: convexity_terms(weights[..., _BOUND_SLICE, _BOUND_SLICE])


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
