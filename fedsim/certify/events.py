"""Inequalities of a proof for asynchronous methods, whose events follow Poisson processes.

The proof needs a function `V` of all nodes' states whose expectation decreases as `exp(-speed t)`. `Lam` is the
Laplacian of the communication rates, J is the average over nodes, and F is the sum of the nodes' functions minus their
tangents at the minimiser. The function

    V = v' (J x P1 + (I - J) x P2 + Lam^+ x P3) v + a F(point)

changes by the flow between events, by a jump at each gradient event of a node (rate r), and by another jump at each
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
from typing import Any, ClassVar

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
    has_schedule = dynamics.gradient_jump.ndim > 1
    if has_schedule or dynamics.gradient_map is not None or dynamics.edge_jump is not None:
        raise Unsupported("its jumps change from event to event or have a momentum. Certificates need constant jumps")
    if not dynamics.node_clocks or dynamics.dual:  # Dual methods compute their gradients during exchanges.
        raise Unsupported("its nodes have no gradient clocks, which certificates need")

    # All coefficients are converted together, so that they share the `tolerance` below which numbers count as 0.
    vectors = ["gradient_jump", "gossip_jump", "point", "residual", "message", "output"]
    rows, tolerance = fractions(np.vstack([dynamics.flow, dynamics.start.T, *(getattr(dynamics, v) for v in vectors)]))
    flow, start_columns, vector_rows = np.split(rows, [dynamics.k, dynamics.k + 3])
    table = Table(flow, **dict(zip(vectors, vector_rows, strict=True)))
    # A node's first state is the sum of these columns times x0, its own gradient, and the mean gradient.
    of_x0, of_own_gradient, of_mean_gradient = start_columns
    readouts = [table.point, table.residual, table.output]

    # On average, the nodes' own gradients are the mean gradient. Exchanges do not change the mean.
    entering = [table.gradient_jump, of_x0, of_own_gradient + of_mean_gradient]
    mean = _minimal_table(table, entering, readouts, tolerance)
    mean = replace(mean, gossip_jump=0 * mean.gossip_jump)

    # The mean gradient is equal on all nodes, so it causes no deviation. With a common start, neither does x0.
    differing_starts = [of_own_gradient] if common_start else [of_x0, of_own_gradient]
    entering = [table.gradient_jump, table.gossip_jump, *differing_starts]
    disagreement = _minimal_table(table, entering, [*readouts, table.message], tolerance)

    # At the minimiser, all nodes have the same model, and their gradients differ but have the mean 0. The tables are
    # linear, so a test with the number 1 covers all values. An exchange moves two nodes unless their messages agree.
    mean_stays = _has_fixed_point(mean, point=1, gradient=0, must_be_zero=[], tolerance=tolerance)
    disagreement_stays = _has_fixed_point(
        disagreement, point=0, gradient=1, must_be_zero=[disagreement.message], tolerance=tolerance
    )
    if not (mean_stays and disagreement_stays):
        raise Unsupported("it converges only to a neighbourhood of the minimiser if the gradients of the nodes differ")
    return mean, disagreement


def _minimal_table(table: Table, entering: list[Exact], readouts: list[Exact], tolerance: Fraction) -> Table:
    """Return a table without the directions of the state that are never reached, or never read.

    `entering` has the vectors that are added to the state (starts and jumps). `readouts` has the rows that read from
    it, such as the output. Numbers below `tolerance` count as 0.
    """
    # The flow carries the entering vectors through a subspace. Use the coordinates in its basis as the variables.
    basis = invariant_space(table.flow, np.column_stack(entering), tolerance)
    left_inverse = solve(basis.T @ basis, basis.T, tolerance)
    assert left_inverse is not None, "a basis is independent"
    reachable = table.in_coordinates(new_from_old=left_inverse, old_from_new=basis)

    # Of these, keep a basis of the rows `readouts`, `readouts @ flow`, `readouts @ flow @ flow`, and so on.
    rows = invariant_space(reachable.flow.T, (np.stack(readouts) @ basis).T, tolerance).T
    right_inverse = solve(rows, identity(len(rows)), tolerance)
    assert right_inverse is not None, "its rows are independent"
    return reachable.in_coordinates(new_from_old=rows, old_from_new=right_inverse)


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
        gradient_rate: gradients of a node per unit of time.
    """

    L: Any
    mu: Any
    one_over_n: Any
    chi1: Any
    chi2: Any
    eigenvalue_bound: Any
    gradient_rate: Any = Fraction(1)

    def in_floats(self) -> Network:
        """Return the same constants in floating point."""
        return Network(*map(float, field_values(self).values()))


# The numbers of the six inequalities: the decrease of `V` and its lower bound, for the mean and for the disagreement,
# and two scalars for the jumps.
_MEAN_DECREASE, _DISAGREEMENT_DECREASE, _MEAN_BOUND, _DISAGREEMENT_BOUND, _GRADIENT_JUMP, _GOSSIP_JUMP = range(6)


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
        # The two scalar inequalities have no variables.
        sizes = self.sizes
        rate = self.network.gradient_rate
        variables = (
            _Variables.of(self.mean, rate, sizes[_MEAN_DECREASE]),
            _Variables.of(self.disagreement, rate, sizes[_DISAGREEMENT_DECREASE]),
            _Variables.of(self.mean, rate, sizes[_MEAN_BOUND]),
            _Variables.of(self.disagreement, rate, sizes[_DISAGREEMENT_BOUND]),
        )
        mean, disagreement, _, disagreement_bound = variables
        yield from self._matrices_of_v(speed, *variables)
        # The other unknowns bring in known facts about the events, the nodes' functions, and the Laplacian.
        yield from self._bounds_of_jumps(mean, disagreement)
        yield self._convexity_multiplier(speed, *variables)
        yield from self._laplacian_multipliers(disagreement, disagreement_bound)

    def _matrices_of_v(
        self, speed: Any, mean: _Variables, disagreement: _Variables, mean_bound: _Variables, bound: _Variables
    ) -> Iterator[Multiplier]:
        """Yield the unknown matrices P1, P2 and P3 of V. `bound` has the variables of the disagreement's lower bound.

        Each matrix gives a term T of V. The lower bound gets T, and the decrease `-(speed T + expected dT/dt)`.

        The second-order change by gradient events is a sum of squares over the nodes. Such a sum has one part from the
        nodes' mean and one from their disagreement, so it enters both inequalities of the decrease.
        """
        one_over_n = self.network.one_over_n
        mean_jump = self.mean.gradient_jump
        gradient_jump = self.disagreement.gradient_jump
        gossip_jump = self.disagreement.gossip_jump
        m = disagreement.message
        laplacian_m = disagreement.laplacian_times_message

        # P1: `T = n v' P v` for the mean state v. A jump d at one node moves v by `d / n`, and so changes T by
        # `2 v' P d + d' P d / n`. Exchanges do not move the mean.
        def second_order_of_p1(P: Array, variables: _Variables) -> Array:
            return one_over_n * variables.squared_gradient_jumps(P, mean_jump)

        forms = {
            _MEAN_DECREASE: lambda P: -mean.drift(P, mean.state, speed) - second_order_of_p1(P, mean),
            _DISAGREEMENT_DECREASE: lambda P: -second_order_of_p1(P, disagreement),
            _MEAN_BOUND: lambda P: _bilinear_form(mean_bound.state, P, mean_bound.state),
        }
        yield Multiplier(basis=symmetric_basis(len(mean_jump)), cone="free", forms=forms)

        # P2: `T = v' P v` for the deviation v from the mean. A jump d at one node changes T by
        # `2 v' P d + (1 - 1/n) d' P d`. The share 1/n is missing because the mean moves along with the node.
        def second_order_of_p2(P: Array, variables: _Variables) -> Array:
            return (1 - one_over_n) * variables.squared_gradient_jumps(P, gradient_jump)

        def decrease_of_p2(P: Array) -> Array:
            without_exchanges = disagreement.drift(P, disagreement.state, speed) + second_order_of_p2(P, disagreement)
            # An exchange adds `gossip_jump * (m_i - m_j)` to node i, and the opposite to node j. Summed over the edges
            # with their rates, these differences are `Lam m`, and their squares `<Lam m, m>`.
            first_order = 2 * _bilinear_form(disagreement.state, P, np.outer(gossip_jump, laplacian_m))
            second_order = 2 * (_squared_jump(P, gossip_jump) * _inner_product(laplacian_m, m))
            return -(without_exchanges + first_order + second_order)

        forms = {
            _MEAN_DECREASE: lambda P: -second_order_of_p2(P, mean),
            _DISAGREEMENT_DECREASE: decrease_of_p2,
            _DISAGREEMENT_BOUND: lambda P: _bilinear_form(bound.state, P, bound.state),
        }
        yield Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

        # P3: `T = v' P Lam^+ v` for the deviation v. Its second-order change depends on the node or edge of an event,
        # so `_bounds_of_jumps` covers it, with a number s for each jump that satisfies `s - jump' P jump > 0`.
        def decrease_of_p3(P: Array) -> Array:
            # Exchanges move v at the rate `gossip_jump * Lam m`, and so `Lam^+ v` at the rate `gossip_jump * m`.
            exchanges = 2 * _bilinear_form(disagreement.state, P, np.outer(gossip_jump, m))
            return -disagreement.drift(P, disagreement.state_over_laplacian, speed) - exchanges

        forms = {
            _DISAGREEMENT_DECREASE: decrease_of_p3,
            _DISAGREEMENT_BOUND: lambda P: _bilinear_form(bound.state_over_laplacian, P, bound.state),
            _GRADIENT_JUMP: lambda P: -_squared_jump(P, gradient_jump),
            _GOSSIP_JUMP: lambda P: -_squared_jump(P, gossip_jump),
        }
        yield Multiplier(basis=symmetric_basis(len(gradient_jump)), cone="free", forms=forms)

    def _bounds_of_jumps(self, mean: _Variables, disagreement: _Variables) -> Iterator[Multiplier]:
        """Yield the unknown numbers `s > jump' P3 jump` that bound the second-order change of `T = v' P3 Lam^+ v`."""
        # Gradient events add `jump * e` to a state, and their squares raise T at a rate of at most `r chi1 s |e|^2`.
        # `|e|^2` sums over the nodes, so it has one part from their mean and one from their disagreement.
        r_chi1 = self.network.gradient_rate * self.network.chi1
        e_mean = mean.gradient_plus_residual
        e_disagreement = disagreement.gradient_plus_residual
        forms = {
            _MEAN_DECREASE: lambda s: -r_chi1 * s * np.outer(e_mean, e_mean),
            _DISAGREEMENT_DECREASE: lambda s: -r_chi1 * s * np.outer(e_disagreement, e_disagreement),
            _GRADIENT_JUMP: lambda s: s,
        }
        yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

        # Exchanges add `jump * (m_i - m_j)`, and their squares raise T at a rate of at most `2 chi2 s <Lam m, m>`.
        chi2 = self.network.chi2
        squared_differences = _inner_product(disagreement.laplacian_times_message, disagreement.message)
        forms = {_DISAGREEMENT_DECREASE: lambda s: -2 * chi2 * (s * squared_differences), _GOSSIP_JUMP: lambda s: s}
        yield Multiplier(basis=SCALAR_BASIS, cone="positive", forms=forms)

    def _convexity_multiplier(
        self, speed: Any, mean: _Variables, disagreement: _Variables, mean_bound: _Variables, bound: _Variables
    ) -> Multiplier:
        """Return the unknown that brings in the smoothness and strong convexity of the nodes' functions.

        Convexity bounds the function value F from both sides, with a known number c and known quadratic forms Q:

            from below:  Q_below - c F <= 0
            from above:  Q_above + c F <= 0

        The unknown is a row of five positive weights: `below` and `above` for adding these to the decrease of V, the
        same two for its lower bound, and the a of the term `a F` of V.
        """
        L = self.network.L
        factors = smooth_convexity(L, self.network.mu)

        def in_decrease(row: Array, variables: _Variables) -> Array:
            below, above, _, _, a = np.split(row, 5, axis=-1)
            # V contains `a F`, so any rise of F counts against its decrease.
            return variables.convexity(below, above, factors) - a * variables.bound_on_change_of_values(L)

        def in_bound(row: Array, variables: _Variables) -> Array:
            _, _, below, above, _ = np.split(row, 5, axis=-1)
            return variables.convexity(below, above, factors)

        forms = {
            _MEAN_DECREASE: lambda row: in_decrease(row, mean),
            _DISAGREEMENT_DECREASE: lambda row: in_decrease(row, disagreement),
            _MEAN_BOUND: lambda row: in_bound(row, mean_bound),
            _DISAGREEMENT_BOUND: lambda row: in_bound(row, bound),
        }
        # A quadratic form cannot contain F, so the basis only spans the weights that cancel it. The decrease has the
        # terms `c (above - below) F - speed a F`, and the lower bound `c (above - below) F + a F`.
        c = factors.linear
        basis = [
            [1, 1, 0, 0, 0],
            [0, 0, 1, 1, 0],
            [0, speed / c, 1 / c, 0, 1],
        ]
        return Multiplier(basis=np.array(basis, dtype=object)[:, None, :], cone="positive", forms=forms)

    def _laplacian_multipliers(self, decrease: _Variables, bound: _Variables) -> Iterator[Multiplier]:
        """Yield the unknowns that link vectors x with `Lam x`, which are otherwise unrelated variables of the proof.

        The range `[low, high]` of Lam's eigenvalues implies `(Lam x - low x)' R (Lam x - high x) <= 0` for every
        positive definite R. So the proof may add this term to the two inequalities of the disagreement.
        """
        low = 1 / self.network.chi1  # the smallest positive eigenvalue: deviations from the mean avoid the eigenvalue 0
        high = self.network.eigenvalue_bound

        # One such vector is `x = Lam^+ v`, with `Lam x = v`. The other is the message.
        x = np.vstack([decrease.state_over_laplacian, decrease.message])
        laplacian_x = np.vstack([decrease.state, decrease.laplacian_times_message])
        forms = {_DISAGREEMENT_DECREASE: eigenvalue_form(x, laplacian_x, low, high)}
        yield Multiplier(basis=symmetric_basis(len(x)), cone="definite", forms=forms)

        # The lower bound of V involves no messages.
        forms = {_DISAGREEMENT_BOUND: eigenvalue_form(bound.state_over_laplacian, bound.state, low, high)}
        yield Multiplier(basis=symmetric_basis(len(bound.state)), cone="definite", forms=forms)


@dataclass(frozen=True, eq=False)
class _Variables:
    """A table, and the rows of its quantities over the `d` variables of one inequality.

    Attributes:
        table: the table.
        gradient_rate: gradients of a node per unit of time.
        state: `[p, d]`, the state v.
        gradient: `[d]`, the gradient u.
        laplacian_times_message: `[d]`, Lam times the message.
        state_over_laplacian: `[p, d]`, the state divided by Lam.
    """

    table: Table
    gradient_rate: Any
    state: Array
    gradient: Array
    laplacian_times_message: Array
    state_over_laplacian: Array

    @classmethod
    def of(cls, table: Table, gradient_rate: Any, n_variables: int) -> _Variables:
        """Return the variables of an inequality as unit rows: variable k has a 1 in column k.

        The variables are the p entries of the state v, the gradient, the p entries of `Lam^+ v`, and `Lam m`. An
        inequality only has the first `n_variables` of them. The rows of the others are 0.
        """
        p = len(table.flow)
        rows = identity(p + 1 + p + 1)[:, :n_variables].astype(table.flow.dtype)
        return cls(
            table,
            gradient_rate,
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

    def drift(self, P: Array, left: Array, speed: Any) -> Array:
        """Return the matrix of the quadratic form `speed T + dT/dt`, for `T = left' P v` with the state v.

        `dT/dt` is only the first-order change by the flow and by gradient events. `left` is v or `Lam^+ v`. In both
        cases, T is a symmetric form in v, so `dT/dt = 2 left' P dv/dt`.
        """
        v, e = self.state, self.gradient_plus_residual
        # Each gradient event adds `gradient_jump * e`.
        dv_dt = self.table.flow @ v + self.gradient_rate * np.outer(self.table.gradient_jump, e)
        return _bilinear_form(left, P, speed * v + 2 * dv_dt)

    def squared_gradient_jumps(self, P: Array, jump: Array) -> Array:
        """Return the matrix of the quadratic form `r d' P d`, for the change `d = jump * e` at a gradient event."""
        e = self.gradient_plus_residual
        return self.gradient_rate * _squared_jump(P, jump) * _inner_product(e, e)

    def convexity(self, below: Array, above: Array, factors: ConvexityFactors) -> Array:
        """Return the quadratic form of the two convexity inequalities between the current point and the optimum.

        `below` and `above`, each `[..., 1, 1]`, weight the lower and the upper bound of the value at the current point.
        """
        point = self.table.point @ self.state
        weighted_sum = convexity_form(point[None], self.gradient[None], factors)
        # Entry (i, j) weights the inequality `f_i - f_j >= ...`. Point 0 is the current one, and point 1 the optimum.
        zero = np.zeros_like(below)
        return weighted_sum(np.block([[zero, below], [above, zero]]))

    def bound_on_change_of_values(self, L: Any) -> Array:
        """Return an upper bound on the rate of change of the nodes' function values, as a quadratic form.

        If a node's point moves by d, its value rises by at most `<gradient, d> + L/2 |d|^2`.
        """
        table = self.table
        e = self.gradient_plus_residual
        # The flow is continuous, so it only has the first term. A gradient event moves the point by `step * e`.
        velocity = table.point @ table.flow @ self.state
        step = table.point @ table.gradient_jump
        first_order = _inner_product(self.gradient, velocity + self.gradient_rate * step * e)
        second_order = self.gradient_rate * L / 2 * step**2 * np.outer(e, e)

        # An exchange moves the point of node i by `d = gossip_step (m_i - m_j)`, and that of node j by -d. Their values
        # rise by at most `<d, gradient_i - gradient_j> + L |d|^2`, which is `<d, w_i - w_j>`. The sum over the edges,
        # with their rates, is `gossip_step <Lam m, w>`.
        gossip_step = table.point @ table.gossip_jump
        w = self.gradient + L * gossip_step * self.message
        return first_order + second_order + gossip_step * _inner_product(self.laplacian_times_message, w)


def _bilinear_form(left: Array, P: Array, right: Array) -> Array:
    """Return the symmetric matrix of the quadratic form `left' P right`."""
    return symmetrised(left.T @ P @ right)


def _squared_jump(P: Array, jump: Array) -> Array:
    """Return `jump' P jump` as `[..., 1, 1]`."""
    return jump[None] @ P @ jump[:, None]


def _inner_product(a: Array, b: Array) -> Array:
    """Return the symmetric matrix of the quadratic form `<a, b>`, for two vectors given as rows of coefficients."""
    return symmetrised(np.outer(a, b))
