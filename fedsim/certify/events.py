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
    ONE,
    Array,
    Form,
    Multiplier,
    between,
    even,
    functions,
    smooth,
    symmetric,
)
from fedsim.errors import Unsupported


@dataclass(frozen=True, eq=False)
class Table:
    """A `Dynamics` in one direction, the mean or a disagreement, with `p` variables, in fractions.

    Attributes:
        flow: `[p, p]`, the matrix of the flow.
        gradient: `[p]`, the jump at a gradient event.
        gossip: `[p]`, the jump at an exchange.
        point: `[p]`, coefficients of the point at which the gradient is computed.
        residual: `[p]`, coefficients of the vector that is added to the gradient.
        message: `[p]`, coefficients of the message.
        output: `[p]`, coefficients of the model.
    """

    flow: Array
    gradient: Array
    gossip: Array
    point: Array
    residual: Array
    message: Array
    output: Array

    def over(self, new: Exact, old: Exact) -> Table:
        """Return the table in new coordinates `new @ variables`. `old` maps them back to the variables."""
        columns = {"gradient": new @ self.gradient, "gossip": new @ self.gossip, "flow": new @ self.flow @ old}
        rows = {name: field_values(self)[name] @ old for name in ("point", "residual", "message", "output")}
        return Table(**columns, **rows)

    def rounded(self) -> Table:
        """Return the same table in floating point."""
        return Table(*(array.astype(float) for array in field_values(self).values()))


def split(table: Dynamics, common_start: bool) -> tuple[Table, Table]:
    """Split a method's coefficients into minimal exact tables for the nodes' mean and for their disagreement.

    Raises:
        Unsupported: the table has features without a known inequality, or the minimiser is not a fixed point.
    """
    if table.gradient_jump.ndim > 1 or table.gradient_map is not None or table.edge_jump is not None:
        raise Unsupported("its jumps change from event to event or have a momentum. Certificates need constant jumps")
    if table.dual or not table.node_clocks:
        raise Unsupported("its nodes have no gradient clocks, which certificates need")
    # Numbers below `noise` count as 0. A node's start combines x0, its own gradient, and the mean of all gradients.
    whole, start_columns, noise = _in_fractions(table)
    x0, own, mean = start_columns
    readings = [whole.point, whole.residual, whole.output]
    starts = [own] if common_start else [x0, own]
    mean_table = _minimal_table(whole, [whole.gradient, x0, own + mean], readings, noise)
    rest_table = _minimal_table(whole, [whole.gradient, whole.gossip, *starts], [*readings, whole.message], noise)
    # At the optimum, the mean has any point and the gradient 0. The disagreement has the point 0 and any gradient.
    # The tables are linear, so 1 stands for any value. `silent` lists the rows that must be 0 at the fixed point.
    mean_stays = _has_fixed_point(mean_table, point=1, gradient=0, silent=[], noise=noise)
    disagreement_stays = _has_fixed_point(rest_table, point=0, gradient=1, silent=[rest_table.message], noise=noise)
    if not (mean_stays and disagreement_stays):
        raise Unsupported("it converges only to a neighbourhood of the minimiser if the gradients of the nodes differ")
    mean_table = replace(mean_table, gossip=0 * mean_table.gossip)  # exchanges do not change the mean
    return mean_table, rest_table


def _in_fractions(table: Dynamics) -> tuple[Table, list[Exact], Fraction]:
    """Convert a method's coefficients to fractions.

    Returns:
        The table, the columns of `table.start`, and the magnitude below which numbers count as 0 after rounding.
    """
    # All vectors have one entry for each of the k variables. They are converted together, below the flow `[k, k]`.
    jumps_and_starts = np.stack([table.gradient_jump, table.gossip_jump, *table.start.T])
    readings = np.stack([table.point, table.residual, table.message, table.output])
    exact_rows, noise = fractions(np.vstack([table.flow, jumps_and_starts, readings]))
    flow = exact_rows[: table.k]
    gradient, gossip, *starts, point, residual, message, output = exact_rows[table.k :]
    return Table(flow, gradient, gossip, point, residual, message, output), starts, noise


def _minimal_table(table: Table, columns: list[Exact], rows: list[Exact], noise: Fraction) -> Table:
    """Return a method's table of coefficients with as few variables as possible.

    `columns` are the vectors that can enter the state (starts and jumps), and `rows` read from the state. Only what the
    flow reaches from the columns, and what then influences a row, is kept. Numbers below `noise` count as 0.
    """
    space = invariant_space(table.flow, np.stack(columns).T, noise)
    left_inverse = solve(space.T @ space, space.T, noise)
    assert left_inverse is not None, "a basis is independent"
    reachable_flow = left_inverse @ table.flow @ space
    reachable_rows = np.stack(rows) @ space
    # `invariant_space` works with columns, so the rows are transposed and back.
    observed = invariant_space(reachable_flow.T, reachable_rows.T, noise).T
    right_inverse = solve(observed, identity(len(observed)), noise)
    assert right_inverse is not None, "its rows are independent"
    return table.over(observed @ left_inverse, space @ right_inverse)


def _has_fixed_point(table: Table, point: int, gradient: int, silent: list[Exact], noise: Fraction) -> bool:
    """Return whether there is a fixed point of the flow and all events with this gradient point and model."""
    rows = np.vstack([table.flow, table.residual, table.point, table.output, *silent])
    values = [0] * len(table.flow) + [-gradient, point, point] + [0] * len(silent)
    return solve(rows, exactly(values)[:, None], noise) is not None


@dataclass(frozen=True)
class Network:
    """Constants of the functions and the communication rates, as fractions, or as floats after `rounded`.

    Attributes:
        L: smoothness constant of every f_i.
        mu: strong convexity constant of every f_i.
        share: `1 / n`.
        chi1: `chi1` of the Laplacian of the rates.
        chi2: `chi2` of the Laplacian of the rates.
        largest: upper bound of the eigenvalues of the Laplacian.
    """

    L: Any
    mu: Any
    share: Any
    chi1: Any
    chi2: Any
    largest: Any

    def rounded(self) -> Network:
        """Return the same constants in floating point."""
        return Network(*map(float, field_values(self).values()))


# The numbers of the six inequalities: the decrease of `V` and its lower bound, for the mean and for the disagreement,
# and two scalars for the jumps.
_MEAN_DECREASE, _REST_DECREASE, _MEAN_BOUND, _REST_BOUND, _GRADIENT_JUMP, _EXCHANGE_JUMP = range(6)


class _Sides(NamedTuple):
    """The rows over the variables of the first four inequalities, in their order."""

    mean_decrease: _Side
    rest_decrease: _Side
    mean_bound: _Side
    rest_bound: _Side


@dataclass(frozen=True, eq=False)
class EventInequalities:
    """The inequalities: decrease of `V` for the mean and the disagreement, lower bounds of both, and two scalars."""

    limit: ClassVar[float] = 8.0
    network: Network
    mean: Table
    rest: Table

    @property
    def sizes(self) -> tuple[int, ...]:
        """Sizes of the six matrices.

        The variables are (v, u), (v, u, Lam m, v / Lam), (v, u) and (v, u, v / Lam). The last two are numbers.
        """
        p = len(self.mean.flow)
        q = len(self.rest.flow)
        return p + 1, 2 * q + 2, p + 1, 2 * q + 1, 1, 1

    def rounded(self) -> EventInequalities:
        return replace(self, network=self.network.rounded(), mean=self.mean.rounded(), rest=self.rest.rounded())

    def multipliers(self, speed: Any) -> Iterator[Multiplier]:
        """Yield the unknown matrices of a proof that the Lyapunov function V decreases as `exp(-speed t)`.

        Each comes with its terms in the six inequalities. Four of them are the decrease and the lower bound of V, for
        the nodes' mean and for their disagreement (`rest`). The other two are scalars.
        """
        sizes = self.sizes
        sides = _Sides(
            mean_decrease=_Side.of(self.mean, sizes[_MEAN_DECREASE]),
            rest_decrease=_Side.of(self.rest, sizes[_REST_DECREASE]),
            mean_bound=_Side.of(self.mean, sizes[_MEAN_BOUND]),
            rest_bound=_Side.of(self.rest, sizes[_REST_BOUND]),
        )
        yield self._weight_of_mean(speed, sides)
        yield self._weight_of_disagreement(speed, sides)
        yield self._weight_over_laplacian(speed, sides)
        yield from self._bounds_of_jumps(sides)
        yield self._of_functions(speed, sides)
        yield from self._of_laplacian(sides)

    def _weight_of_mean(self, speed: Any, sides: _Sides) -> Multiplier:
        """Return the unconstrained matrix P of the term `v' P v` of the Lyapunov function, for the mean state v.

        `forms` gives its term in each inequality, and `even` makes a matrix symmetric. A gradient event adds `jump * e`
        to a node's state, where e is the gradient plus a residual. The square of that change counts with the factor
        1/n.
        """
        mean, rest, mean_bound, _ = sides
        jump = self.mean.gradient
        share = self.network.share
        forms = {
            _MEAN_DECREASE: lambda P: (
                -mean.drift(P, mean.v, speed) - share * _scaled_product(_squared_jump(P, jump), mean.e, mean.e)
            ),
            _REST_DECREASE: lambda P: -share * _scaled_product(_squared_jump(P, jump), rest.e, rest.e),
            _MEAN_BOUND: lambda P: even(mean_bound.v.T @ P @ mean_bound.v),
        }
        return Multiplier(symmetric(len(jump)), "free", forms)

    def _weight_of_disagreement(self, speed: Any, sides: _Sides) -> Multiplier:
        """Return the unconstrained matrix P of the term `v' P v` of the Lyapunov function, for the disagreement v.

        `self.rest` has the coefficients of the disagreement, and `rest` its variables: e multiplies the jump of a
        gradient event, m is the message, and `sent` is the Laplacian times m. A squared gradient jump counts with the
        factor 1 - 1/n. `forms` gives the term of P in each inequality, and `even` makes a matrix symmetric.
        """
        mean, rest, _, rest_bound = sides
        jump = self.rest.gradient
        weight = 1 - self.network.share

        def decrease(P: Array) -> Array:
            squared_gradients = _scaled_product(_squared_jump(P, jump), rest.e, rest.e)
            without_exchanges = rest.drift(P, rest.v, speed) + weight * squared_gradients
            squared_exchanges = 2 * _scaled_product(_squared_jump(P, self.rest.gossip), rest.sent, rest.m)
            return -(without_exchanges + rest.exchange(P, rest.sent) + squared_exchanges)

        forms = {
            _MEAN_DECREASE: lambda P: -weight * _scaled_product(_squared_jump(P, jump), mean.e, mean.e),
            _REST_DECREASE: decrease,
            _REST_BOUND: lambda P: even(rest_bound.v.T @ P @ rest_bound.v),
        }
        return Multiplier(symmetric(len(jump)), "free", forms)

    def _weight_over_laplacian(self, speed: Any, sides: _Sides) -> Multiplier:
        """Return the unconstrained matrix P of the term `v' P v / Lam` of the Lyapunov function.

        v is the nodes' disagreement, and Lam the Laplacian of the rates. `self.rest` has the coefficients of the
        disagreement, and `rest` its variables: `over` is v / Lam, and m is the message. Two scalar inequalities bound
        the increase of the term at the jumps. `even` makes a matrix symmetric.
        """
        rest = sides.rest_decrease
        rest_bound = sides.rest_bound
        forms = {
            _REST_DECREASE: lambda P: -rest.drift(P, rest.over, speed) - rest.exchange(P, rest.m),
            _REST_BOUND: lambda P: even(rest_bound.over.T @ P @ rest_bound.v),
            _GRADIENT_JUMP: lambda P: -_squared_jump(P, self.rest.gradient),
            _EXCHANGE_JUMP: lambda P: -_squared_jump(P, self.rest.gossip),
        }
        return Multiplier(symmetric(len(self.rest.gradient)), "free", forms)

    def _bounds_of_jumps(self, sides: _Sides) -> Iterator[Multiplier]:
        """Yield two positive unknowns s that bound how much events raise the Laplacian term of the Lyapunov function.

        Each dictionary gives the term of s in the inequalities. A gradient event costs `chi1 s e^2`, where e is the
        gradient plus a residual. An exchange costs `2 chi2 s sent m`, where m is the message and `sent` is the
        Laplacian times m.
        """
        mean, rest, _, _ = sides
        chi1, chi2 = self.network.chi1, self.network.chi2
        gradient_forms = {
            _MEAN_DECREASE: lambda s: -chi1 * s * np.outer(mean.e, mean.e),
            _REST_DECREASE: lambda s: -chi1 * s * np.outer(rest.e, rest.e),
            _GRADIENT_JUMP: lambda s: s,
        }
        yield Multiplier(ONE, "positive", gradient_forms)
        exchange_forms = {
            _REST_DECREASE: lambda s: -2 * chi2 * _scaled_product(s, rest.sent, rest.m),
            _EXCHANGE_JUMP: lambda s: s,
        }
        yield Multiplier(ONE, "positive", exchange_forms)

    def _of_laplacian(self, sides: _Sides) -> Iterator[Multiplier]:
        """Yield the multipliers for the fact that the eigenvalues of the Laplacian Lam lie between `low` and `high`.

        The proof treats a vector and Lam times that vector as separate variables, and `between` states the fact for
        such a pair. One pair is `over` with the state `v = Lam over`. The other is the message m with `sent = Lam m`.
        """
        _, rest, _, rest_bound = sides
        low, high = 1 / self.network.chi1, self.network.largest
        # Each row of `products` is Lam times that of `arguments`. Only the decrease of `V` involves the messages.
        for inequality, arguments, products in (
            (_REST_DECREASE, np.vstack([rest.over, rest.m]), np.vstack([rest.v, rest.sent])),
            (_REST_BOUND, rest_bound.over, rest_bound.v),
        ):
            yield Multiplier(
                symmetric(len(arguments)), "definite", {inequality: between(arguments, products, low, high)}
            )

    def _of_functions(self, speed: Any, sides: tuple[_Side, ...]) -> Multiplier:
        """Return the multiplier for smoothness and convexity, and for the term `a f` of the Lyapunov function V.

        The multiplier has two blocks of size 2, called flows. They weight the inequalities between the current point
        and the optimum, in both directions. The first flow is for the decrease of V, and the second for its lower
        bound. The inequalities contain the function values f times `constants[0]`. Because of the term `a f`, these
        must not cancel completely: `speed f` is missing in the decrease, and f remains in the lower bound.
        """
        L = self.network.L
        constants = smooth(self.network.L, self.network.mu)
        # Rows and columns 0 and 1 have the first flow, 2 and 3 the second one, and 4 has the weight a.
        basis = np.zeros((3, 5, 5), object)
        basis[0, 0, 1] = basis[0, 1, 0] = 1  # equal weights in both directions of the first flow, so f cancels
        basis[1, 2, 3] = basis[1, 3, 2] = 1  # the same for the second flow
        basis[2, 4, 4] = 1  # the weight a, with the two imbalances that it needs
        basis[2, 1, 0] = speed / constants[0]
        basis[2, 2, 3] = 1 / constants[0]

        def term_in(place: int) -> Form:
            """Return the term of the 5 x 5 multiplier `flow` in the inequality with the number `place`.

            Its diagonal block 0:2 weights the convexity inequalities in a decrease of the Lyapunov function, and 2:4
            in a lower bound. Entry (4, 4) weights the function values. `side` has the variables of the inequality.
            """
            side = sides[place]
            is_lower_bound = place in (_MEAN_BOUND, _REST_BOUND)
            part = slice(2, 4) if is_lower_bound else slice(0, 2)
            convexity_terms = functions(side.point[None], side.u[None], constants)
            if is_lower_bound:
                return lambda flow: convexity_terms(flow[..., part, part])
            return lambda flow: convexity_terms(flow[..., part, part]) - flow[..., 4:, 4:] * side.values_change(L)

        return Multiplier(basis, "positive", {place: term_in(place) for place in range(4)})


@dataclass(frozen=True, eq=False)
class _Side:
    """A table, and the rows of its quantities over the `d` variables of one inequality.

    Attributes:
        table: the table.
        v: `[p, d]`, the state.
        u: `[d]`, the gradient.
        sent: `[d]`, Lam times the message.
        over: `[p, d]`, the state divided by Lam.
    """

    table: Table
    v: Array
    u: Array
    sent: Array
    over: Array

    @classmethod
    def of(cls, table: Table, count: int) -> _Side:
        """Return the rows over `count` variables: (v, u), followed by v / Lam and Lam m if the inequality has them."""
        every = identity(count).astype(table.flow.dtype)
        p = len(table.flow)
        return cls(table, every[:p], every[p], every[-1], every[p + 1 : 2 * p + 1])

    @property
    def e(self) -> Array:
        """The vector by which a gradient event multiplies its jump."""
        return self.u + self.table.residual @ self.v

    @property
    def m(self) -> Array:
        """The message."""
        return self.table.message @ self.v

    @property
    def point(self) -> Array:
        """The point at which the gradient is computed."""
        return self.table.point @ self.v

    def drift(self, P: Array, left: Array, speed: Any) -> Array:
        """Return `speed left' P v + 2 left' P dv`, with the first-order change dv by the flow and gradient events."""
        moved = self.table.flow @ self.v + np.outer(self.table.gradient, self.e)
        return even(left.T @ P @ (speed * self.v + 2 * moved))

    def exchange(self, P: Array, weight: Array) -> Array:
        """Return `2 v' P gossip weight`, the first-order change by exchanges."""
        return 2 * even(self.v.T @ P @ np.outer(self.table.gossip, weight))

    def values_change(self, L: Any) -> Array:
        """Return an upper bound on the change of the function values, as a quadratic form.

        The bound is exact for the flow, and uses the smoothness L for jumps. v is the state, u the gradient, e the
        factor of a gradient jump, m the message, and `sent` the Laplacian times m. `even` makes a matrix symmetric.
        """
        table = self.table
        point_jump = table.point @ table.gradient
        point_gossip = table.point @ table.gossip
        first_order = np.outer(self.u, table.point @ table.flow @ self.v + point_jump * self.e)
        without_exchanges = even(first_order) + L / 2 * point_jump**2 * np.outer(self.e, self.e)
        return without_exchanges + point_gossip * even(np.outer(self.sent, self.u + L * point_gossip * self.m))


def _squared_jump(P: Array, jump: Array) -> Array:
    """Return `jump' P jump` as `[..., 1, 1]`."""
    return jump[None] @ P @ jump[:, None]


def _scaled_product(number: Array, a: Array, b: Array) -> Array:
    """Return a number `[..., 1, 1]` times the quadratic form `a b`."""
    return number * even(np.outer(a, b))
