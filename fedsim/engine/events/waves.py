"""Runs events in waves, so that gradients of many nodes are computed in one batch.

An event only waits for the previous event of its nodes. So a pass goes through the remaining events in order of time,
and runs every event whose nodes are free. This is what happens to gradients g and exchanges x of four nodes:

    events in order of time     g1   x12   g3   x34   g2
    first pass                  g1 and g3 start; x12 waits for node 1, x34 for node 3, and g2 for x12
    batch                       the gradients of nodes 1 and 3
    second pass                 x12, x34; g2 starts
    batch                       the gradient of node 2

Events wait in this way for gradients that torch computes in batches, and for messages of other ranks, which
`cross_rank.py` sends and receives. The results equal those of the plain loop, bit for bit, because the order of
the events of each node is the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.events.clocks import NO_PEER, REMOTE
from fedsim.engine.events.kernel import (
    Data,
    Nodes,
    apply,
    finish_dual_exchange,
    finish_remote_exchange,
    gossip,
    gradient_event,
    read,
    start_remote_exchange,
    with_gradient,
)
from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.columns import Counts
    from fedsim.engine.events.clocks import Batch
    from fedsim.engine.events.cross_rank import Inbox
    from fedsim.engine.events.gradients import RowGradients

Ints = NDArray[np.int64]


class Wave(NamedTuple):
    """Gradients and messages for which nodes wait.

    Attributes:
        event: `[rows]`, event of each awaited gradient. An exchange of dual gradients has two entries in succession.
        row: `[rows]`, row of each awaited gradient.
        point: `[rows, dim]`, point of each awaited gradient.
        busy: `[rows]`, rows that must not change in this pass, because an earlier event has not finished.
        begun: `[rows]`, exchanges with other ranks that this pass started.
        away: `[rows]`, rows that wait for the answer to such an exchange.
        message: `[rows * dim]` (empty with one rank), the messages that they have sent.
    """

    event: Ints
    row: Ints
    point: NDArray
    busy: NDArray[np.bool_]
    begun: Ints
    away: NDArray[np.bool_]
    message: NDArray


class Compiled(NamedTuple):
    """A compiled gradient, which passes call immediately, and its data."""

    gradient: Any
    data: Data


class Waves:
    """Runs a table of coefficients. On several ranks, it is a `fedsim.engine.events.cross_rank.LocalExecutor`.

    Args:
        nodes: the state and the table.
        dual: whether nodes exchange dual gradients.
        gradients: the problem's gradients, in batches of rows.
        counts: counts to which the gradients and samples of `inline` are added.
        inline: the problem's compiled gradient, or None to compute `gradients` in batches.
        crosses: whether some events have a node on another rank.
    """

    def __init__(
        self, nodes: Nodes, dual: bool, gradients: RowGradients, counts: Counts, inline: Compiled | None, crosses: bool
    ) -> None:
        """Allocate the arrays in which a pass records what its nodes wait for.

        Args:
            nodes: the state, the algorithm's coefficients, and working memory (`room`), whose `x` holds one model.
            dual: whether nodes exchange dual gradients.
            inline: a compiled gradient to call on the spot, or None to collect points for batches of `gradients`.
            crosses: whether some events have a node on another rank.
        """
        state = nodes.state
        rows = len(nodes.state.last)
        dim = len(nodes.room.x)
        self._nodes = nodes
        self._dual = dual
        self._gradients = gradients
        self._state = state
        self._counts = counts
        self._inline = inline
        # These are the exchanges with other ranks that the last step started: the used part of `self._wave.begun`.
        self._started_events = np.zeros(0, np.int64)
        self._wave = Wave(
            event=np.zeros(rows, np.int64),
            row=np.zeros(rows, np.int64),
            point=np.zeros((0 if inline else rows, dim), state.v.dtype),  # only needed for batches of gradients
            busy=np.zeros(rows, bool),
            begun=np.zeros(rows, np.int64),
            away=np.zeros(rows, bool),
            message=np.zeros(rows * dim if crosses else 0, state.v.dtype),  # only needed for other ranks
        )

    def play(self, batch: Batch) -> int:
        """Run a batch of events. Return the first one with a value that is not finite, or -1."""
        remaining = np.arange(len(batch.time))
        first_bad = len(batch.time)
        while len(remaining):
            remaining, bad_of_step = self.step(batch, remaining)
            # Continue with the events before the bad one, because an even earlier one may also be bad.
            if bad_of_step < first_bad:
                first_bad = bad_of_step
                remaining = remaining[remaining < bad_of_step]
        return first_bad if first_bad < len(batch.time) else -1

    def step(self, batch: Batch, left: Ints) -> tuple[Ints, int]:
        """Make one pass through the remaining events `left`, and run those whose nodes are not waiting.

        Return the events that are postponed, and the first event with a value that is not finite. If there is none, the
        second result is the number of events in the batch.
        """
        # The pass moves the events that must wait to the front of this copy.
        left = left.copy()
        if self._inline:  # There is a compiled gradient, which the pass calls on the spot.
            gradient, data = self._inline
            outcome = with_gradient(_pass, gradient, self._nodes, data, batch, left, self._wave, self._dual)
        else:
            # None replaces the compiled gradient and its data. The pass then only collects the points for torch.
            outcome = _pass_that_waits(None, self._nodes, None, batch, left, self._wave, self._dual)
        n_postponed, n_gradients_to_compute, n_remote_exchanges, n_gradients, n_samples, first_bad = outcome
        self._counts.gradients += n_gradients
        self._counts.samples += n_samples
        self._started_events = self._wave.begun[:n_remote_exchanges].copy()
        if n_gradients_to_compute:
            first_bad = min(first_bad, self._complete_awaited_events(batch, n_gradients_to_compute))
        return left[:n_postponed], first_bad

    def sent(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        rows = np.maximum(batch.a[self._started_events], batch.b[self._started_events])
        messages = self._wave.message.reshape(-1, len(self._nodes.room.x))
        return self._started_events, messages[rows], self._state.depth[rows]

    def meet(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        return _complete_remote_exchanges(
            self._nodes, batch, events, self._wave, inbox.message.reshape(-1), inbox.depth, slots
        )

    def _complete_awaited_events(self, batch: Batch, n_awaited: int) -> int:
        """Compute the gradients that the last pass has asked for, and complete their events.

        Return the first event with a value that is not finite, or else the number of events in the batch.
        """
        gradients = self._awaited_gradients(batch, n_awaited)
        n_begun, first_bad = _apply_awaited_gradients(self._nodes, batch, self._wave, n_awaited, gradients)
        if n_begun:
            # Dual gradients may be messages to other ranks. Keep those events from the work array, for `sent`.
            self._started_events = self._wave.begun[:n_begun].copy()
        return first_bad

    def _awaited_gradients(self, batch: Batch, n_awaited: int) -> NDArray:
        """Return the gradients at the wave's points: primal ones for gradient events, and dual ones for exchanges."""
        rows = self._wave.row[:n_awaited]
        points = torch.from_numpy(self._wave.point[:n_awaited])
        is_dual = batch.b[self._wave.event[:n_awaited]] != NO_PEER
        is_primal = ~is_dual
        gradients = np.empty_like(self._wave.point[:n_awaited])
        if is_primal.any():
            draws = self._state.gradients[rows[is_primal]]
            gradients[is_primal] = self._gradients.primal(rows[is_primal], points[torch.from_numpy(is_primal)], draws)
        if is_dual.any():
            gradients[is_dual] = self._gradients.dual(rows[is_dual], points[torch.from_numpy(is_dual)])
        return gradients


def _pass(gradient, nodes, data, batch, left, wave, dual):  # pragma: no cover - compiled
    """Go once through the remaining events `left`, and run those whose nodes are not waiting.

    An event has the rows i and j. A gradient has j = `NO_PEER`, and a node on another rank is `REMOTE`. Both are
    negative.

    Args:
        gradient, data: the compiled gradient and its data, or None to collect points in `wave` for torch.
        nodes: the state, the algorithm's coefficients, and working memory.
        left: indices of events. Postponed events are moved to its front.
        wave: records what nodes wait for. Its `away` marks the rows that await a reply from another rank.
        dual: whether messages are dual gradients, which torch computes.

    Returns:
        The numbers of postponed events, of collected points, of started exchanges with other ranks, of computed
        gradients and of their records. Last, the first event with a non-finite value, or else the number of events.
    """
    state, table, room = nodes
    n_waiting = 0
    n_awaited = 0
    n_begun = 0
    gradients = 0
    samples = 0
    first_bad = len(batch.time)
    # This is a loop, because `busy[:] = away` needs numba's runtime, which is off in the version with a gradient.
    for row in range(len(wave.busy)):
        wave.busy[row] = wave.away[row]
    for place in range(len(left)):
        event = left[place]
        i = batch.a[event]
        j = batch.b[event]
        t = batch.time[event]
        is_finite = True
        waits = True
        if (i >= 0 and wave.busy[i]) or (j >= 0 and wave.busy[j]):
            # A node plays its events in order, so both ends wait for the next pass.
            left[n_waiting] = event
            n_waiting += 1
        elif j == NO_PEER and data is not None:
            # This is a gradient that compiled code computes on the spot.
            is_finite, cost = gradient_event(gradient, state, table, data, room, i, t)
            gradients = gradients + 1
            samples = samples + cost
            waits = False
        elif (i == REMOTE or j == REMOTE) and not dual:
            # This is an exchange with another rank. max(i, j) is the row on this rank.
            start_remote_exchange(state, table, room, max(i, j), t, wave.message, max(i, j) * len(room.x))
            wave.away[max(i, j)] = True
            wave.begun[n_begun] = event
            n_begun += 1
        elif j != NO_PEER and not dual:
            # This is an exchange between two nodes of this rank.
            is_finite = gossip(state, table, room, i, j, batch.edge[event], t)
            waits = False
        else:
            # This is a gradient that torch computes, or an exchange of two dual gradients.
            for row in (i, j):
                if row >= 0:
                    read(state, table, room, row, t)
                    wave.event[n_awaited] = event
                    wave.row[n_awaited] = row
                    for c in range(len(room.x)):
                        wave.point[n_awaited, c] = room.x[c]
                    n_awaited += 1
        if waits and i >= 0:
            wave.busy[i] = True
        if waits and j >= 0:
            wave.busy[j] = True
        if not is_finite:
            first_bad = min(first_bad, event)
    return n_waiting, n_awaited, n_begun, gradients, samples, first_bad


_pass_that_waits = njit(cache=True, error_model="numpy")(_pass)


@njit(cache=True, error_model="numpy")
def _apply_awaited_gradients(nodes, batch, wave, awaited, answers):  # pragma: no cover - compiled
    """Complete the events that waited for the first `awaited` gradients of the wave, which are the rows of `answers`.

    `nodes` has the state, the algorithm's coefficients, and working memory. Return the number of exchanges with other
    ranks that start here, and the first event with a non-finite value (or else the number of events).
    """
    state, table, room = nodes
    n_begun = 0
    first_bad = len(batch.time)
    place = 0
    dim = len(room.x)
    while place < awaited:
        event = wave.event[place]
        row = wave.row[place]
        is_finite = True
        if batch.b[event] == NO_PEER:
            room.g[:] = answers[place]
            is_finite = apply(state, table, room, row)
        elif batch.a[event] == REMOTE or batch.b[event] == REMOTE:
            # The dual gradient is a message to another rank. The row is `away` until the reply arrives.
            wave.message[row * dim : (row + 1) * dim] = answers[place]
            wave.away[row] = True
            wave.begun[n_begun] = event
            n_begun += 1
        else:
            # Both nodes are on this rank, and their dual gradients follow each other.
            # `finish_dual_exchange` expects them in the two buffers `room.g` and `room.x`.
            room.g[:] = answers[place]
            room.x[:] = answers[place + 1]
            is_finite = finish_dual_exchange(state, table, room, row, wave.row[place + 1], batch.edge[event])
            place += 1
        place += 1
        if not is_finite:
            first_bad = min(first_bad, event)
    return n_begun, first_bad


@njit(cache=True, error_model="numpy")
def _complete_remote_exchanges(nodes, batch, events, wave, inbox, depths, slots):  # pragma: no cover - compiled
    """Update this rank's nodes in exchanges with other ranks, whose replies have arrived.

    Return the first event with a value that is not finite, or else the number of events in the batch.

    Args:
        nodes: the state, the algorithm's coefficients, and working memory.
        inbox: the received messages as a flat array, with `dim` numbers in each slot.
        depths: for each slot, the length of the sender's longest chain of exchanges.
        slots: for each of the `events`, the slot of its reply.
    """
    state, table, room = nodes
    first_bad = len(batch.time)
    dim = len(room.x)
    for place in range(len(events)):
        event = events[place]
        slot = slots[place]
        is_first = batch.a[event] >= 0
        row = batch.a[event] if is_first else batch.b[event]
        wave.away[row] = False
        # Both nodes use the first node's message minus the second one's, with opposite signs.
        sign = 1.0 if is_first else -1.0
        edge = batch.edge[event]
        reply_at = slot * dim
        if not finish_remote_exchange(
            state, table, room, row, edge, sign, wave.message, row * dim, inbox, reply_at, depths[slot]
        ):
            first_bad = min(first_bad, event)
    return first_bad
