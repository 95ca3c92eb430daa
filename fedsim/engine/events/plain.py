"""The plain loop over events in time order, one at a time. It defines the meaning of an event.

The faster players are tested against it. It supports any `Dynamics` (in NumPy, with the order of operations of the
compiled players, so that all results are identical bit for bit), and any `EventAlgorithm` (in torch, as functions of
one row).
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import compress
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.events.clocks import NO_PEER, REMOTE
from fedsim.engine.events.flow import Flow
from fedsim.engine.streams import Streams
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.api.algorithm import EventAlgorithm
    from fedsim.api.dynamics import Dynamics
    from fedsim.engine.events.clocks import Batch
    from fedsim.engine.events.cross_rank import Inbox
    from fedsim.engine.events.draws import EventDraws
    from fedsim.engine.events.gradients import RowGradients
    from fedsim.engine.events.kernel import State

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]


class Rules(Protocol):
    """Effects of events on the state of one node, `v [k, dim]`, in place."""

    def of_event(self, row: int, t: float, n_earlier_gradients: int) -> Rules:
        """Return the rules, with their step sizes and random numbers, for an event of a row at the time t."""
        ...

    def flow(self, v: Reals, elapsed: float) -> None:
        """Update the state after `elapsed` units of time."""
        ...

    def point(self, v: Reals) -> Reals:
        """Return the point at which the gradient is computed, `[dim]`."""
        ...

    def apply_gradient(self, v: Reals, g: Reals, row: int, t: float, n_earlier_gradients: int) -> Reals:
        """Apply the gradient g. Return an array that the caller tests for finite values, to detect divergence."""
        ...

    def message(self, v: Reals, row: int) -> Reals:
        """Return the message that the node sends, `[dim]`."""
        ...

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        """Complete an exchange over an edge, in which the node has sent `own` and received `other`."""
        ...


def play(rules: Rules, gradients: RowGradients, state: State, batch: Batch) -> int:
    """Run a batch of events. Return the first one with a value that is not finite, or -1."""
    with np.errstate(all="ignore"):
        events = zip(batch.time, batch.first_row, batch.second_row, batch.edge, strict=True)
        for event, (t, row, peer, edge) in enumerate(events):
            if peer == NO_PEER:
                is_finite = _run_gradient_event(rules, gradients, state, int(row), t)
            else:
                is_finite = _run_exchange(rules, state, int(row), int(peer), int(edge), t)
            if not is_finite:
                return event
    return -1


class PlainExecutor:
    """The `fedsim.engine.events.cross_rank.LocalExecutor` that runs one event at a time."""

    def __init__(self, rules: Rules, gradients: RowGradients, state: State) -> None:
        """Prepare to run this rank's events one at a time, including exchanges with nodes on other ranks."""
        self._rules = rules
        self._gradients = gradients
        self._state = state
        # A row that has sent a message to another rank keeps that message until the reply arrives.
        self._awaits_reply = np.zeros(len(state.v), bool)
        self._message_of_row: dict[int, Reals] = {}
        self._started_events: list[int] = []  # the exchanges with other ranks that the last pass started

    def run_ready_events(self, batch: Batch, remaining: Ints) -> tuple[Ints, int]:
        """Run those events whose nodes are not waiting for a reply from another rank.

        Args:
            remaining: the indices of the events in `batch` that have not run yet.

        Returns:
            The events that must still wait, and the first event with a value that is not finite (or else the number of
            events in the batch).
        """
        postponed = []
        is_blocked = self._awaits_reply.copy()
        first_non_finite = len(batch.time)
        self._started_events = []
        for event in remaining.tolist():
            ends = int(batch.first_row[event]), int(batch.second_row[event])
            # Each end of an event is a row of this rank, or `REMOTE` (on another rank), or `NO_PEER` (for a gradient).
            own_rows = [row for row in ends if row not in (REMOTE, NO_PEER)]
            if is_blocked[own_rows].any():
                # A node plays its events in order, so both ends now wait.
                is_blocked[own_rows] = True
                postponed.append(event)
            elif REMOTE in ends:
                self._start_remote_exchange(event, own_rows[0], float(batch.time[event]))
                is_blocked[own_rows] = True
            else:
                is_finite = self._run_local_event(batch, event)
                if not is_finite:
                    first_non_finite = min(first_non_finite, event)
        return np.array(postponed, np.int64), first_non_finite

    def _run_local_event(self, batch: Batch, event: int) -> bool:
        """Run one event whose nodes are all on this rank. Return whether its values are finite.

        The event is a gradient of row i, or an exchange between the rows i and j.
        """
        i = int(batch.first_row[event])
        j = int(batch.second_row[event])
        t = float(batch.time[event])
        with np.errstate(all="ignore"):
            if j == NO_PEER:
                return _run_gradient_event(self._rules, self._gradients, self._state, i, t)
            return _run_exchange(self._rules, self._state, i, j, int(batch.edge[event]), t)

    def _start_remote_exchange(self, event: int, row: int, t: float) -> None:
        """Advance a row's variables to the time t, and start its exchange with a node on another rank.

        The row keeps its message, and waits for the reply.
        """
        _advance_to(self._rules, self._state, row, t)
        node_rules = _rules_of_node(self._rules, self._state, row)
        self._message_of_row[row] = node_rules.message(self._state.v[row], row)
        self._awaits_reply[row] = True
        self._started_events.append(event)

    def started_exchanges(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        """Return what must be sent for the exchanges with other ranks that the last pass started.

        Returns:
            The indices of the events in the batch, their messages `[events, dim]`, and the depth of each sender:
            the length of its longest chain of exchanges so far.
        """
        events = np.array(self._started_events, np.int64)
        # The end of an edge that is on another rank has a negative row.
        rows = np.maximum(batch.first_row[events], batch.second_row[events])
        if len(rows):
            messages = np.stack([self._message_of_row[row] for row in rows.tolist()])
        else:
            messages = np.empty((0, 0))
        return events, messages, self._state.depth[rows]

    def complete_exchanges(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        """Complete exchanges with other ranks, whose replies are in the `slots` of the inbox.

        Return the first event with a value that is not finite. If there is none, return the number of events in the
        batch.
        """
        first_non_finite = len(batch.time)
        for event, slot in zip(events.tolist(), slots.tolist(), strict=True):
            first_end_is_here = batch.first_row[event] != REMOTE
            row = int(batch.first_row[event] if first_end_is_here else batch.second_row[event])
            sent = self._message_of_row.pop(row)
            received = inbox.message[slot].copy()
            rules = _rules_of_node(self._rules, self._state, row)
            with np.errstate(all="ignore"):
                rules.gossip(self._state.v[row], sent, received, int(batch.edge[event]))
            # A node's depth is the length of its longest chain of exchanges so far.
            self._state.depth[row] = max(self._state.depth[row], inbox.depth[slot]) + 1
            self._awaits_reply[row] = False
            # The difference is not finite if either message is not, so one test covers both.
            if not np.isfinite(sent - received).all():
                first_non_finite = min(first_non_finite, event)
        return first_non_finite


def _rules_of_node(rules: Rules, state: State, i: int) -> Rules:
    """Return the rules for the event to whose time row i has just advanced."""
    return rules.of_event(i, state.last[i], int(state.gradients[i]))


def _advance_to(rules: Rules, state: State, i: int, t: float) -> None:
    """Let the variables of row i evolve from its last event to the time t."""
    elapsed = t - state.last[i]
    state.last[i] = t
    _rules_of_node(rules, state, i).flow(state.v[i], elapsed)


def _run_gradient_event(rules: Rules, gradients: RowGradients, state: State, i: int, t: float) -> bool:
    """Compute a gradient for row i at time t, and update its variables. Return whether the update is finite."""
    _advance_to(rules, state, i, t)
    node_rules = _rules_of_node(rules, state, i)
    variables = state.v[i]
    gradient_counts = state.gradients

    # `primal` computes the gradients of several rows. Here, its arguments and its result have a single row.
    x = torch.from_numpy(node_rules.point(variables)[None])
    g = gradients.primal(np.array([i]), x, gradient_counts[i : i + 1])[0].numpy()
    values_to_check = node_rules.apply_gradient(variables, g, i, t, int(gradient_counts[i]))
    gradient_counts[i] += 1
    return bool(np.isfinite(values_to_check).all())


def _run_exchange(rules: Rules, state: State, i: int, j: int, edge: int, t: float) -> bool:
    """Let rows i and j exchange messages at time t, and update their variables `state.v` in place.

    Return False if the run has diverged. One test of the difference of the messages covers both of them.
    """
    for node in (i, j):
        _advance_to(rules, state, node, t)
    rules_i = _rules_of_node(rules, state, i)
    rules_j = _rules_of_node(rules, state, j)
    m_i = rules_i.message(state.v[i], i)
    m_j = rules_j.message(state.v[j], j)
    rules_i.gossip(state.v[i], m_i, m_j, edge)
    rules_j.gossip(state.v[j], m_j, m_i, edge)
    # A node's depth is the length of its longest chain of exchanges so far.
    state.depth[i] = state.depth[j] = max(state.depth[i], state.depth[j]) + 1
    return bool(np.isfinite(m_i - m_j).all())


class TableRules:
    """The rules of a table of coefficients. Every result is rounded to the type of the state when it is stored."""

    def __init__(
        self,
        table: Dynamics,
        flow: Flow,
        gradients: RowGradients,
        n_sent_coordinates: int,
        gradient_weights: Reals,
        schedule_follows_time: bool = False,
    ) -> None:
        """Store an algorithm's coefficients, and the `flow` that evolves a node's variables between events.

        `gradients` is only used for the messages of dual methods. Nodes exchange the first `n_sent_coordinates` of
        a model. `gradient_weights [rows]` multiplies the `gradient_jump` of each row.
        """
        self._coefficients = table
        self._gradient_weights = gradient_weights
        self._schedule_follows_time = schedule_follows_time
        self._flow = flow
        self._gradients = gradients
        self._n_sent_coordinates = n_sent_coordinates
        # Entry j of these arrays has the coefficients for a node with j earlier gradients. A node has k variables.
        self._gradient_factors = table.gradient_jump.reshape(-1, table.k)
        if table.gradient_map is None:
            self._gradient_matrices = None
        else:
            self._gradient_matrices = table.gradient_map.reshape(-1, table.k, table.k)

    def of_event(self, row: int, t: float, n_earlier_gradients: int) -> Rules:
        """Return the same rules, because only the gradient events of a table depend on the count."""
        return self

    def flow(self, v: Reals, elapsed: float) -> None:
        """`v <- exp(A elapsed) v`."""
        if elapsed != 0.0 and not self._flow.is_still:
            v[:] = _ordered_product(self._flow.at(elapsed), self._flow.pattern, v)

    def point(self, v: Reals) -> Reals:
        """Return the point of the next gradient: the sum of the variables `v [k, dim]` with the weights `point [k]`."""
        return _weighted_sum(self._coefficients.point, v)

    def apply_gradient(self, v: Reals, g: Reals, row: int, t: float, n_earlier_gradients: int) -> Reals:
        """Apply the gradient g to a node's variables `v [k, dim]` in place, and return the corrected gradient.

        The algorithm's coefficients are `residual [k]`, an optional `matrix [k, k]`, and `factors [k]`:

            corrected = g + sum_a residual[a] v[a]
            v = matrix @ v
            v[a] += factors[a] corrected
        """
        corrected = g.copy()
        # The coefficients may differ for a node's first, second, ... gradient. The last set applies to all later ones.
        position = int(t) if self._schedule_follows_time else n_earlier_gradients
        coefficient_set = min(position, len(self._gradient_factors) - 1)
        _add_weighted_sum(corrected, self._coefficients.residual, v)
        if self._gradient_matrices is not None:
            matrix = self._gradient_matrices[coefficient_set]
            v[:] = _ordered_product(matrix, used=np.ones((len(v), len(v)), bool), v=v)  # No entry is skipped.
        factors = self._gradient_factors[coefficient_set] * self._gradient_weights[row]
        _add_multiples(v, factors, corrected)
        return corrected

    def message(self, v: Reals, row: int) -> Reals:
        """Return the message `[dim]` of the node in `row`, a weighted sum of its variables `v [k, dim]`.

        A dual method instead sends the gradient of the node's conjugate function, at the point that `self.point` gives.
        """
        if not self._coefficients.dual:
            return _weighted_sum(self._coefficients.message, v)
        dual_point = torch.from_numpy(_weighted_sum(self._coefficients.point, v)[None])
        return self._gradients.dual(np.array([row]), dual_point)[0].numpy()

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        """Update a node's variables `v [k, dim]` in place: `v[a] += factors[a] * (own - other)`.

        `own` is the node's message, and `other` is its neighbour's. The k factors are `gossip_jump [k]`. If the
        algorithm treats edges differently, the number `edge_scale[edge]` times `edge_jump [k]` is added to them.
        """
        factors = self._coefficients.gossip_jump
        if self._coefficients.edge_jump is not None and self._coefficients.edge_scale is not None:
            factors = factors + self._coefficients.edge_scale[edge] * self._coefficients.edge_jump
        difference = own - other
        # Personal layers are not sent.
        difference[self._n_sent_coordinates :] = 0.0
        _add_multiples(v, factors, difference)


def _ordered_product(matrix: Reals, used: NDArray[np.bool_], v: Reals) -> Reals:
    """Return `matrix @ v`, skipping the entries of the matrix outside the mask `used`.

    The terms are added from left to right, as in the compiled code, so that both round in exactly the same way.
    """
    out = np.empty(v.shape)
    for total, row, is_used in zip(out, matrix, used.tolist(), strict=True):
        first_column, *other_columns = compress(range(len(v)), is_used)
        total[:] = row[first_column] * v[first_column]
        for column in other_columns:
            total += row[column] * v[column]
    return out


def _add_weighted_sum(out: Reals, weights: Reals, v: Reals) -> None:
    """Add `weights . v` to `out`, term by term. Variables of weight 0 are not read."""
    for weight, row in zip(weights, v, strict=True):
        if weight != 0.0:
            out += weight * row


def _weighted_sum(weights: Reals, v: Reals) -> Reals:
    """Return `weights . v` in the type of `v [k, dim]`. Variables of weight 0 are not read."""
    (nonzero,) = weights.nonzero()
    if len(nonzero) == 0:
        return np.zeros(v.shape[1], v.dtype)
    first = nonzero[0]
    out = (weights[first] * v[first]).astype(v.dtype)
    _add_weighted_sum(out, weights[first + 1 :], v[first + 1 :])
    return out


def _add_multiples(v: Reals, factors: Reals, direction: Reals) -> None:
    """Add `factors[a] * direction` to each variable `v[a]`. Variables with the factor 0 are not touched."""
    for a, factor in enumerate(factors):
        if factor != 0.0:
            v[a] += factor * direction


class FunctionRules:
    """The rules of an algorithm that is defined by functions of rows. The row and the time select random numbers."""

    def __init__(
        self, algorithm: EventAlgorithm, n_sent_coordinates: int, draws: EventDraws, row: int = 0, t: float = 0.0
    ) -> None:
        self._algorithm = algorithm
        self._n_sent_coordinates = n_sent_coordinates
        self._draws = draws
        self._rows = slice(row, row + 1)
        self._t = t

    def of_event(self, row: int, t: float, n_earlier_gradients: int) -> Rules:
        scheduled = self._algorithm.in_round(n_earlier_gradients)
        return FunctionRules(scheduled, self._n_sent_coordinates, self._draws, row, t)

    def flow(self, v: Reals, elapsed: float) -> None:
        """Let a node's variables `v [k, dim]` evolve, in place, for `elapsed` units of time without events."""
        if elapsed != 0.0:
            elapsed_as_tensor = torch.full((1, 1), elapsed, dtype=torch.float64)
            self._update("flow", v, elapsed_as_tensor)

    def point(self, v: Reals) -> Reals:
        return self._call("point", v)[0].numpy()

    def apply_gradient(self, v: Reals, g: Reals, row: int, t: float, n_earlier_gradients: int) -> Reals:
        """Apply the algorithm's rule for a gradient `g [dim]` to a node's variables `v [k, dim]`, in place.

        Return `v`, which the caller checks for finite values.
        """
        count_as_tensor = torch.full((1, 1), n_earlier_gradients, dtype=torch.int64)
        self._update("gradient", v, torch.from_numpy(g[None]), count_as_tensor)
        return v

    def message(self, v: Reals, row: int) -> Reals:
        """Return the message `[dim]` that the algorithm computes from a node's variables `v [k, dim]`.

        Raise RunError for another length, because costs are counted for `dim` numbers.

        `row` is unused here. It is a part of the interface `Rules`.
        """
        sent = self._call("message", v)
        if tuple(sent.shape) != (1, v.shape[1]):
            who = type(self._algorithm).__name__
            raise RunError(
                f"{who}.message returned shape {tuple(sent.shape)} for one node. Return (1, {v.shape[1]}), or write a"
                " MailboxAlgorithm, whose messages have any size"
            )
        return sent[0].numpy().copy()

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        """Update a node's variables `v [k, dim]` after it has sent the message `own` and received the message `other`.

        `edge` is unused here. It is a part of the interface `Rules`.
        """
        # The last coordinates are personal layers, which are not sent. The node sees its own in their place.
        other_with_own_layers = np.concatenate([other[: self._n_sent_coordinates], own[self._n_sent_coordinates :]])
        sent = torch.from_numpy(own[None])
        received = torch.from_numpy(other_with_own_layers[None])
        self._update("gossip", v, sent, received)

    def _call(self, function: str, v: Reals, *arguments: torch.Tensor) -> Any:
        """Call a function of the algorithm with a node's variables `v [k, dim]` by name, and further arguments."""
        variables = rows_by_name(self._algorithm.variables, v[None])
        rng = self._draws.keywords(function, self._rows, self._t)
        return getattr(self._algorithm, function)(variables, *arguments, **rng)

    def _update(self, function: str, v: Reals, *arguments: torch.Tensor) -> None:
        """Store in `v [k, dim]` the variables that a function of the algorithm returns by name, each `[1, dim]`."""
        new = self._call(function, v, *arguments)
        refuse_wrong_variables(self._algorithm, function, new, (1, v.shape[1]))
        # The new tensors may be views of `v`, so all are copied before the first one is stored.
        values = [new[name][0].numpy().copy() for name in self._algorithm.variables]
        for index, value in enumerate(values):
            v[index] = value


@dataclass(frozen=True)
class NoisyRules:
    """Other rules, with Gaussian noise on every received message.

    The noise depends on the edge, the receiver and the time, which identify a message on every rank.

    Attributes:
        nodes: the node number of each row.
    """

    exact: Rules
    deviation: float
    seed: int
    nodes: Ints
    row: int = 0
    t: float = 0.0

    def of_event(self, row: int, t: float, n_earlier_gradients: int) -> Rules:
        exact = self.exact.of_event(row, t, n_earlier_gradients)
        return NoisyRules(exact, self.deviation, self.seed, self.nodes, row, t)

    def flow(self, v: Reals, elapsed: float) -> None:
        self.exact.flow(v, elapsed)

    def point(self, v: Reals) -> Reals:
        return self.exact.point(v)

    def apply_gradient(self, v: Reals, g: Reals, row: int, t: float, n_earlier_gradients: int) -> Reals:
        return self.exact.apply_gradient(v, g, row, t, n_earlier_gradients)

    def message(self, v: Reals, row: int) -> Reals:
        return self.exact.message(v, row)

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        streams = Streams(int(self.seed) ^ int(np.float64(self.t).view(np.uint64)))
        (noise,) = streams.normal("channel noise", self.nodes[[self.row]], edge, len(other))
        self.exact.gossip(v, own, (other + self.deviation * noise).astype(other.dtype), edge)


def refuse_wrong_variables(
    algorithm: EventAlgorithm, function: str, new: dict[str, torch.Tensor], shape: tuple[int, ...]
) -> None:
    """Raise RunError if the result of a custom function lacks a variable, or one does not fit the models' `shape`."""
    lacking = [name for name in algorithm.variables if name not in new]
    if lacking:
        raise RunError(
            f"{type(algorithm).__name__}.{function} returned {', '.join(new) or 'nothing'} without "
            f"{', '.join(lacking)}. Return all variables, including the unchanged ones"
        )
    for name in algorithm.variables:
        actual = tuple(new[name].shape)
        # Only `start` broadcasts a vector `[dim]`. After an event, its first number would be taken for the node's row.
        full = actual if len(actual) != 1 or function == "start" else (*actual, 1)
        fits = len(full) <= 2 and all(size in (1, most) for size, most in zip(full[::-1], shape[::-1], strict=False))
        if not fits:
            raise RunError(
                f"{type(algorithm).__name__}.{function}: {name} has the shape {actual}, but variables have that of the"
                f" models, {shape}. For other states, such as a vector for each neighbour, write a MailboxAlgorithm"
            )


def rows_by_name(variables: tuple[str, ...], v: Reals) -> dict[str, torch.Tensor]:
    """Return views of `v [rows, k, dim]` by variable, each `[rows, dim]`."""
    return {name: torch.from_numpy(v[:, a]) for a, name in enumerate(variables)}
