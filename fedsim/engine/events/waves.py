"""Runs events in waves, so that gradients of many nodes are computed in one batch.

An event only waits for the previous event of its nodes. So a pass goes through the remaining events in order of time,
and runs every event whose nodes are free. This is what happens to gradients g and exchanges x of four nodes:

    events in order of time     g1   x12   g3   x34   g2
    first pass                  g1 and g3 start; x12 waits for node 1, x34 for node 3, and g2 for x12
    batch                       the gradients of nodes 1 and 3
    second pass                 x12, x34; g2 starts
    batch                       the gradient of node 2

Events wait in this way for gradients that torch computes in batches, and for messages of other ranks, which
`cross_rank.py` sends and receives. With compiled gradients in a single process, nothing waits, and one pass runs all
events. The results equal those of the plain loop, bit for bit, because the order of the events of each node is the
same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.events.clocks import NO_PEER, REMOTE
from fedsim.engine.events.flow import lean
from fedsim.engine.events.kernel import (
    NO_OFFSET,
    Data,
    Nodes,
    apply,
    compiled,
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
        is_blocked: `[rows]`, rows that must not change in this pass, because an earlier event has not finished.
        started_events: `[rows]`, exchanges with other ranks that this pass started.
        awaits_reply: `[rows]`, rows that wait for the answer to such an exchange.
        message: `[rows * dim]` (empty with one rank), the messages that they have sent.
    """

    event: Ints
    row: Ints
    point: NDArray
    is_blocked: NDArray[np.bool_]
    started_events: Ints
    awaits_reply: NDArray[np.bool_]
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
        counts: counts to which the gradients and samples of `compiled_gradient` are added.
        compiled_gradient: the problem's compiled gradient, or None to compute `gradients` in batches.
        has_other_ranks: whether some events have a node on another rank.
    """

    def __init__(
        self,
        nodes: Nodes,
        dual: bool,
        gradients: RowGradients,
        counts: Counts,
        compiled_gradient: Compiled | None,
        has_other_ranks: bool,
    ) -> None:
        self._nodes = nodes
        self._uses_dual_gradients = dual
        self._gradients = gradients
        self._state = nodes.state
        self._counts = counts
        self._compiled_gradient = compiled_gradient
        # The exchanges with other ranks that the last pass started, as indices into its batch of events.
        self._exchanges_to_send = np.zeros(0, np.int64)

        n_rows = len(nodes.state.last)
        dim = len(nodes.buffers.x)
        dtype = nodes.state.v.dtype
        # The two large buffers, `point` and `message`, stay empty if the run does not need them.
        self._wave = Wave(
            event=np.zeros(n_rows, np.int64),
            row=np.zeros(n_rows, np.int64),
            point=np.zeros((0 if compiled_gradient else n_rows, dim), dtype),
            is_blocked=np.zeros(n_rows, bool),
            started_events=np.zeros(n_rows, np.int64),
            awaits_reply=np.zeros(n_rows, bool),
            message=np.zeros(n_rows * dim if has_other_ranks else 0, dtype),
        )

    def play(self, batch: Batch) -> int:
        """Run a batch of events. Return the first one with a value that is not finite, or -1."""
        remaining = np.arange(len(batch.time))
        first_non_finite = len(batch.time)
        while len(remaining):
            remaining, non_finite_in_pass = self.run_ready_events(batch, remaining)
            if non_finite_in_pass < first_non_finite:
                first_non_finite = non_finite_in_pass
                # Drop the later events. The earlier ones must still run, because one of them may diverge, too.
                remaining = remaining[remaining < non_finite_in_pass]
        if not self._compiled_gradient:  # Metrics may follow, which can use the memory of these two models.
            buffers = self._nodes.buffers
            untouched = buffers._replace(x=np.empty_like(buffers.x), g=np.empty_like(buffers.g))
            self._nodes = self._nodes._replace(buffers=untouched)
        return first_non_finite if first_non_finite < len(batch.time) else -1

    def run_ready_events(self, batch: Batch, remaining: Ints) -> tuple[Ints, int]:
        """Make one pass through the `remaining` events (indices into the batch), and run those whose nodes are free.

        The pass may start exchanges with other ranks. They are recorded for `started_exchanges`.

        Returns:
            The events that are postponed because a node waits, and the index of the first event with a value that is
            not finite. If there is no such event, this index is the number of events in the batch.
        """
        events = remaining.copy()  # The pass moves the postponed events to its front.
        gradient, problem_data = self._compiled_gradient or (None, None)
        arguments = gradient, self._nodes, problem_data, batch, events, self._wave, self._uses_dual_gradients
        # Both branches run `_pass(*arguments)`. `with_gradient` compiles it once for the gradients of all problems.
        result = with_gradient(_pass, *arguments) if self._compiled_gradient else _compiled_pass(*arguments)
        n_postponed, n_requested_gradients, n_exchanges, n_computed_gradients, n_samples, first_non_finite = result
        self._counts.gradients += n_computed_gradients
        self._counts.samples += n_samples
        # Later calls reuse the buffer `started_events`.
        self._exchanges_to_send = self._wave.started_events[:n_exchanges].copy()

        # Without a compiled gradient, the pass has only requested gradients. torch now computes them in one batch.
        if n_requested_gradients:
            gradients = self._awaited_gradients(batch, n_requested_gradients)
            n_dual_exchanges, first_non_finite_gradient = _apply_awaited_gradients(
                self._nodes, batch, self._wave, n_requested_gradients, gradients
            )
            first_non_finite = min(first_non_finite, first_non_finite_gradient)
            # A dual method sends gradients as its messages, so its exchanges with other ranks only start now.
            if n_dual_exchanges:
                self._exchanges_to_send = self._wave.started_events[:n_dual_exchanges].copy()
        return events[:n_postponed], first_non_finite

    def started_exchanges(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        """Return the exchanges with other ranks that the last pass started.

        The arrays have an entry for each exchange: its index in the batch, its message `[dim]`, and the length of the
        sender's longest chain of exchanges so far (its depth).
        """
        # `REMOTE` is negative, so the larger row of an exchange is the one on this rank.
        rows = np.maximum(batch.first_row[self._exchanges_to_send], batch.second_row[self._exchanges_to_send])
        dim = len(self._nodes.buffers.x)
        message_of_row = self._wave.message.reshape(-1, dim)
        return self._exchanges_to_send, message_of_row[rows], self._state.depth[rows]

    def complete_exchanges(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        """Complete exchanges with other ranks. The reply to the event `events[i]` is in slot `slots[i]` of the inbox.

        Return the index in the batch of the first event with a value that is not finite. If there is none, return the
        number of events in the batch, so that callers can take a minimum.
        """
        return _complete_remote_exchanges(
            self._nodes,
            batch,
            events,
            self._wave,  # It holds the messages that this rank's nodes have sent.
            inbox.message.reshape(-1),  # the replies
            inbox.depth,  # for each reply, the length of its sender's longest chain of exchanges
            slots,
        )

    def _awaited_gradients(self, batch: Batch, n_awaited: int) -> NDArray:
        """Compute the gradients for which events are waiting. `self._wave` lists their rows and points.

        A gradient event needs the gradient of its node's loss (primal), and an exchange that of the conjugate (dual).
        """
        rows = self._wave.row[:n_awaited]
        points = torch.from_numpy(self._wave.point[:n_awaited])
        # The problem may keep its points. A new large buffer also takes no memory until the next pass writes to it.
        self._wave = self._wave._replace(point=np.empty_like(self._wave.point))
        events = self._wave.event[:n_awaited]
        is_dual = batch.second_row[events] != NO_PEER  # Only an exchange has a second row.
        if not is_dual.any():  # Selecting rows would copy the points and the gradients of a large model.
            primal = self._gradients.primal(rows, points, self._state.gradients[rows])
            return np.require(torch.as_tensor(primal).expand_as(points).numpy(), self._wave.point.dtype, ["C", "W"])

        is_primal = ~is_dual
        gradients = np.empty_like(self._wave.point[:n_awaited])
        if is_primal.any():
            primal_rows = rows[is_primal]
            n_earlier_gradients = self._state.gradients[primal_rows]
            gradients[is_primal] = self._gradients.primal(
                primal_rows, points[torch.from_numpy(is_primal)], n_earlier_gradients
            )
        gradients[is_dual] = self._gradients.dual(rows[is_dual], points[torch.from_numpy(is_dual)])
        return gradients


def _pass(gradient, nodes, compiled_data, batch, remaining, wave, is_dual):  # pragma: no cover - compiled
    """Go once through the remaining events, and run those whose nodes are not waiting.

    An event has two rows. The second row of a gradient event is `NO_PEER`, and a node on another rank is `REMOTE`. Both
    markers are negative. This is one function because it is the compiled inner loop. The first case that fits applies:

        case  event                                 action                        its rows afterwards
        1     any event with a blocked row          postpone it                   blocked
        2     gradient event, compiled              run it                        free
        3     ordinary exchange with another rank   write its message             blocked until the reply arrives
        4     ordinary exchange within this rank    run it                        free
        5     gradient event, not compiled          request it from torch         blocked
        5     exchange of a dual method             request messages from torch   blocked

    A blocked row runs no further event in this pass. In the next pass, it is free again unless it awaits a reply.

    Args:
        gradient, compiled_data: the compiled gradient function and its data. Both are None if there is none.
        nodes: the state, the algorithm's coefficients, and working memory.
        batch, remaining: all events, and the indices of those to run. Postponed ones move to the front of `remaining`.
        wave: collects the requested gradients and the started exchanges with other ranks, and marks the rows that wait.
        is_dual: whether the method is a dual one, whose messages are gradients that torch computes.

    Returns:
        The numbers of postponed events, of gradients requested from torch, of started exchanges with other ranks, of
        compiled gradients, and of the records that these have used; then the first event with a non-finite value, or
        else the number of events in the batch.
    """
    state, table, buffers = nodes
    n_postponed = 0
    n_requested_gradients = 0
    n_remote_exchanges = 0
    n_computed_gradients = 0
    n_samples = 0
    first_non_finite = len(batch.time)
    # At first, only the rows that await a reply are blocked. A slice assignment would need numba's runtime, which is
    # off to save compilation time.
    for row in range(len(wave.is_blocked)):
        wave.is_blocked[row] = wave.awaits_reply[row]
    for place in range(len(remaining)):
        event = remaining[place]
        first_row = batch.first_row[event]
        second_row = batch.second_row[event]
        t = batch.time[event]
        is_finite = True
        blocks_its_rows = True  # Only the cases 2 and 4 finish the event, and leave its rows free.
        if (first_row >= 0 and wave.is_blocked[first_row]) or (second_row >= 0 and wave.is_blocked[second_row]):
            # Case 1: a row is blocked. Each node runs its events in order, so the event is postponed.
            remaining[n_postponed] = event
            n_postponed += 1
        elif second_row == NO_PEER and compiled_data is not None:
            # Case 2: a gradient event, with a compiled gradient.
            is_finite, n_event_samples = gradient_event(gradient, state, table, compiled_data, buffers, first_row, t)
            n_computed_gradients = n_computed_gradients + 1
            n_samples = n_samples + n_event_samples
            blocks_its_rows = False
        elif (first_row == REMOTE or second_row == REMOTE) and not is_dual:
            # Case 3: an ordinary exchange with another rank. `max(first_row, second_row)` is the row on this rank.
            start_remote_exchange(
                state,
                table,
                buffers,
                max(first_row, second_row),
                t,
                wave.message,
                max(first_row, second_row) * len(buffers.x),  # the offset of this row's message in `wave.message`
            )
            wave.awaits_reply[max(first_row, second_row)] = True
            wave.started_events[n_remote_exchanges] = event
            n_remote_exchanges += 1
        elif second_row != NO_PEER and not is_dual:
            # Case 4: an ordinary exchange within this rank.
            is_finite = gossip(state, table, buffers, first_row, second_row, batch.edge[event], t)
            blocks_its_rows = False
        else:
            # Case 5: all that is left, namely gradient events that are not compiled, and all exchanges of dual methods.
            # Request a gradient for each row on this rank, at the point that `read` writes to `buffers.x`.
            for row in (first_row, second_row):
                if row >= 0:
                    read(state, table, buffers, row, t)
                    wave.event[n_requested_gradients] = event
                    wave.row[n_requested_gradients] = row
                    for c in range(len(buffers.x)):
                        wave.point[n_requested_gradients, c] = buffers.x[c]
                    n_requested_gradients += 1
        if blocks_its_rows and first_row >= 0:
            wave.is_blocked[first_row] = True
        if blocks_its_rows and second_row >= 0:
            wave.is_blocked[second_row] = True
        if not is_finite:
            first_non_finite = min(first_non_finite, event)
            # If nothing ever waits, all earlier events have run, and no other rank needs the messages of later ones.
            if compiled_data is not None and len(wave.message) == 0:
                break
    return n_postponed, n_requested_gradients, n_remote_exchanges, n_computed_gradients, n_samples, first_non_finite


# Runs with a compiled gradient call the first version, through `with_gradient`.
PASS_WITH_GRADIENT = compiled(_pass)
_compiled_pass = njit(cache=True, error_model="numpy", _nrt=False)(_pass)


@lean
def _copy_row(matrix, row, out, out_at):  # pragma: no cover - compiled
    """Copy a row of a matrix to `out[out_at:]`."""
    for c in range(matrix.shape[1]):
        out[np.uint64(out_at + c)] = matrix[row, c]


@njit(cache=True, error_model="numpy", _nrt=False)
def _apply_awaited_gradients(nodes, batch, wave, n_gradients, gradients):  # pragma: no cover - compiled
    """Resume the events that waited for gradients, which torch has computed as `gradients [n_gradients, dim]`.

    `wave` has the event and the row of each gradient. Three kinds of events wait. Two of them are exchanges of a dual
    method, in which each node sends a gradient as its message:

        case  event                             gradients   action
        1     gradient event                    one         the node takes its step
        2     dual exchange with another rank   one         it becomes the message, and the node awaits the reply
        3     dual exchange within this rank    two         both nodes are updated

    `nodes` has the state, the algorithm's coefficients, and working memory.

    Returns:
        The number of exchanges of case 2, which are listed in `wave.started_events`, and the first event with a
        non-finite value (or else the number of events).
    """
    state, table, buffers = nodes
    n_remote_exchanges = 0
    first_non_finite = len(batch.time)
    index = 0  # the next unused row of `gradients`
    dim = len(buffers.x)
    while index < n_gradients:
        event = wave.event[index]
        row = wave.row[index]
        is_finite = True
        if batch.second_row[event] == NO_PEER:
            # Case 1. `apply` reads the gradient from `buffers.g`.
            _copy_row(gradients, index, buffers.g, NO_OFFSET)
            is_finite = apply(state, table, buffers, row)
        elif batch.first_row[event] == REMOTE or batch.second_row[event] == REMOTE:
            # Case 2. The flat array `wave.message` has `dim` numbers for each row.
            _copy_row(gradients, index, wave.message, row * dim)
            wave.awaits_reply[row] = True
            wave.started_events[n_remote_exchanges] = event
            n_remote_exchanges += 1
        else:
            # Case 3. `finish_dual_exchange` reads the two gradients from the spare vectors `buffers.g` and `buffers.x`.
            _copy_row(gradients, index, buffers.g, NO_OFFSET)  # the first node's gradient
            _copy_row(gradients, index + 1, buffers.x, NO_OFFSET)  # the second node's gradient
            is_finite = finish_dual_exchange(state, table, buffers, row, wave.row[index + 1], batch.edge[event])
            index += 1  # Skip the extra gradient that only this case uses.
        index += 1
        if not is_finite:
            first_non_finite = min(first_non_finite, event)
    return n_remote_exchanges, first_non_finite


@njit(cache=True, error_model="numpy", _nrt=False)
def _complete_remote_exchanges(nodes, batch, events, wave, inbox, depths, slots):  # pragma: no cover - compiled
    """Update this rank's nodes in exchanges with other ranks, whose replies have arrived.

    Return the first event with a value that is not finite, or else the number of events in the batch.

    Args:
        nodes: the state, the algorithm's coefficients, and working memory.
        batch, events: all events, and the indices of the exchanges to complete.
        wave: has the sent messages in the flat array `message [rows * dim]`. Its marks `awaits_reply` are cleared here.
        inbox: the replies, as a flat array `[slots * dim]`.
        depths: for each slot, the number of exchanges that had to happen one after another before its reply was sent.
            A run reports the length of the longest such chain as a cost.
        slots: for each of the `events`, the slot of its reply.
    """
    state, table, buffers = nodes
    first_non_finite = len(batch.time)
    dim = len(buffers.x)
    for place in range(len(events)):
        event = events[place]
        slot = slots[place]
        # The end on this rank has a row, and the other one has the negative marker `REMOTE`.
        is_first = batch.first_row[event] >= 0
        row = batch.first_row[event] if is_first else batch.second_row[event]
        wave.awaits_reply[row] = False
        # Both nodes use the first node's message minus the second one's, with opposite signs.
        sign = 1.0 if is_first else -1.0
        edge = batch.edge[event]
        reply_at = slot * dim
        # The call updates the row, and returns whether the change is finite.
        if not finish_remote_exchange(
            state,
            table,
            buffers,
            row,
            edge,
            sign,
            wave.message,
            row * dim,  # the offset of the row's own message in `wave.message`
            inbox,
            reply_at,  # the offset of the reply in `inbox`
            depths[slot],
        ):
            first_non_finite = min(first_non_finite, event)
    return first_non_finite
