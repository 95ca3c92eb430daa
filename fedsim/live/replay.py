"""Replays gossip between nodes in one compiled loop: recorded by a live run, or simulated on a cluster's clocks.

A node reads a point, and applies the gradient there a while later. In between it takes part in exchanges: one end
offers its message, the other one accepts it and answers, and each end adds the difference when it has both messages.
The table of these moves is known before any of them is replayed. For a live run it is the trace, brought into an order
in which every message is sent before it is received.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.engine.events.flow import lean
from fedsim.engine.events.kernel import (
    advance_row_to_time,
    apply,
    compute,
    finish_remote_exchange,
    read,
    start_remote_exchange,
)
from fedsim.errors import RunError
from fedsim.live.node_events import ACCEPT, ANSWER, APPLY, OFFER, READ, gradient_of
from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.engine.events.gradients import RowGradients
    from fedsim.live.node_events import Moves
    from fedsim.live.trace import Trace

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]


class Underway(NamedTuple):
    """Gradients and exchanges that have started and not ended.

    A node starts one exchange at a time. The exchange therefore has the place of this node: its row, or, for nodes of
    other ranks, a place after all rows.

    Attributes:
        gradients: `[rows * dim]`, gradients, or the points at which they will be computed.
        known: bool `[rows]`, whether `gradients` already contains the gradient.
        records: int64 `[rows]`, numbers of records in the gradients.
        n_records_applied: int64 `[1]`, the records of all gradients that were applied.
        offers: `[places * dim]`, messages of the nodes that started an exchange.
        answers: `[places * dim]`, messages of the other ends.
        offered: int64 `[places]`, depths of the nodes that started, at this time.
        answered: int64 `[places]`, depths of the other ends at the time of their answer.
    """

    gradients: NDArray[Any]
    known: NDArray[np.bool_]
    records: Ints
    n_records_applied: Ints
    offers: NDArray[Any]
    answers: NDArray[Any]
    offered: Ints
    answered: Ints

    @classmethod
    def empty(cls, rows: int, n_starters: int, dim: int, dtype: np.dtype[Any]) -> Underway:
        """Return the state in which no gradient and no exchange has started.

        `n_starters` is the number of nodes that may start an exchange. Each has room for one offer and its answer.
        """
        return cls(
            gradients=np.zeros(rows * dim, dtype),
            known=np.ones(rows, np.bool_),  # only False while a row waits for its gradient to be computed
            records=np.zeros(rows, np.int64),  # the size of the minibatch of each row's gradient
            n_records_applied=np.zeros(1, np.int64),
            offers=np.zeros(n_starters * dim, dtype),
            answers=np.zeros(n_starters * dim, dtype),
            # These are the depths of the messages: the lengths of the longest chains of exchanges that led to them.
            offered=np.zeros(n_starters, np.int64),
            answered=np.zeros(n_starters, np.int64),
        )


class MoveTable(NamedTuple):
    """Moves of this process's rows, in the order of their replay.

    Attributes:
        time: time of the move.
        kind: int64, kind of the move, as in `node_events`.
        row: int64, row of the node.
        edge: int64, edge of an exchange.
        buffer_row: int64, place of the exchange (see `Underway`).
        is_first_end: bool, whether the node is the first end of the edge.
    """

    time: Reals
    kind: Ints
    row: Ints
    edge: Ints
    buffer_row: Ints
    is_first_end: NDArray[np.bool_]


def replay(trace: Trace, moves: Moves, gradients: RowGradients, row: Ints, ends: Ints) -> Ints:
    """Replay the trace of a live run in this process, and return the number of exchanges over each edge.

    Args:
        trace: the recorded events of all nodes.
        moves: the state of all rows, which the replay changes.
        gradients: computes the gradients of the rows.
        row: int64 `[n]`, the row of the state that belongs to each node.
        ends: int64 `[m, 2]`, the two nodes of each edge.

    Raises:
        RunError: an entry waits for a message that no entry sends, so a part of the trace is missing.
    """
    order = _causal_order(trace, n_nodes=len(row), n_edges=len(ends))
    move_table = _move_table(trace, order, row, ends)
    _play_table(move_table, moves, gradients, n_rows=len(row))
    # An exchange is completed twice: when one node accepts the offer, and when the other one gets the answer.
    # To count it once, only the move of the edge's first node is used.
    completes = (move_table.kind == ACCEPT) | (move_table.kind == ANSWER)
    return np.bincount(move_table.edge[move_table.is_first_end & completes], minlength=len(ends))


def _causal_order(trace: Trace, n_nodes: int, n_edges: int) -> Ints:
    """Return an order of the entries in which messages are sent before they are received, or raise a RunError."""
    # `by_node` sorts the entries by node, and `begins [n + 1]` delimits those of each node.
    by_node = np.argsort(trace.node, kind="stable")
    begins = np.searchsorted(trace.node[by_node], np.arange(n_nodes + 1))
    order = _messages_first(trace.kind, trace.edge, trace.number, by_node, begins, n_edges)
    if missing := len(by_node) - len(order):
        raise RunError(f"the trace is incomplete: {missing} entries wait for messages that no entry sends")
    return order


def _move_table(trace: Trace, order: Ints, row_of_node: Ints, ends: Ints) -> MoveTable:
    """Return a table with one move for each entry of a trace, in this order. `ends [m, 2]` has the nodes of each edge.

    A gradient has the moves READ and APPLY. In an exchange, the starting node makes OFFER and ANSWER, and the other
    node makes ACCEPT. For READ and APPLY, the table's `edge` and `is_first_end` have no meaning.
    """
    node = trace.node[order]
    kind = trace.kind[order].astype(np.int64)
    # READ and APPLY have no edge. Edge 0 stands in, to give a valid index into `ends`.
    edge = np.maximum(trace.edge[order], 0).astype(np.int64)
    is_first_end = ends[edge, 0] == node
    other_end = np.where(is_first_end, ends[edge, 1], ends[edge, 0])
    starter = np.where(kind == ACCEPT, other_end, node)
    starter_row = row_of_node[starter]  # where both messages of the exchange are stored
    return MoveTable(
        time=trace.time[order],
        kind=kind,
        row=row_of_node[node],
        edge=edge,
        buffer_row=starter_row,
        is_first_end=is_first_end,
    )


def _play_table(move_table: MoveTable, nodes: Moves, gradients: RowGradients, n_rows: int) -> None:
    """Replay all moves of `move_table`, which changes `nodes.state`.

    `nodes` holds the state of all rows, and the algorithm's coefficients. The compiled loop `play_on` makes the moves,
    and pauses in two cases:

    - after a move whose result is not finite. The replay continues, as a live run does until its next observation.
    - before a move that needs a gradient. Python computes it, and the loop resumes at that move.
    """
    dim = len(nodes.scratch.x)
    coefficients = nodes.table
    # Every row may start an exchange, so each needs room for the messages of one.
    underway = Underway.empty(rows=n_rows, n_starters=n_rows, dim=dim, dtype=nodes.state.v.dtype)
    # The loop writes a row's point into this view, and expects the gradient at that point in its place.
    point_or_gradient = underway.gradients.reshape(-1, dim)
    n_moves = len(move_table.time)
    resume_at = 0
    while resume_at < n_moves:
        stopped_at, is_finite = play_on(nodes.state, coefficients, nodes.scratch, underway, move_table, resume_at)
        if not is_finite:
            resume_at = stopped_at + 1
            continue
        if stopped_at >= n_moves:
            return
        # Compute one gradient at a time, as the live run did. A batch of them could be rounded differently.
        row = int(move_table.row[stopped_at])
        point_or_gradient[row] = gradient_of(gradients, row, point_or_gradient[row].copy(), nodes)
        underway.known[row] = True
        resume_at = stopped_at


@njit(cache=True)
def _messages_first(kind, edge, offer_number, by_node, begins, n_edges):  # pragma: no cover - compiled
    """Return an order of the entries in which every message is sent before it is received.

    An entry is one logged event of a node. An exchange over an edge has three entries:

        entry     node               needs the message of    sends a message
        OFFER     the starting end   -                       yes
        ACCEPT    the other end      the OFFER               yes
        ANSWER    the starting end   the ACCEPT              no

    The function picks a node, and appends its entries to the order until one needs a message that has not been sent.
    The node then waits until that message is sent. If this never happens, its remaining entries are left out.

    Args:
        kind, edge: the kind and the edge of each entry.
        offer_number: for each entry, the number of its exchange among those over its edge.
        by_node, begins: node i has the entries `by_node[begins[i]:begins[i + 1]]`, in the order in which it made them.
        n_edges: the number of edges.
    """
    n_nodes = len(begins) - 1
    n_ready = n_nodes
    order = np.empty(len(kind), np.int64)
    n_ordered = 0
    # The next entry of node i is `by_node[next_place[i]]`.
    next_place = begins[:-1].copy()
    # `ready_nodes[:n_ready]` is a stack of the nodes that are not waiting. At the start, it has all nodes.
    ready_nodes = np.arange(n_nodes)
    # The exchanges over an edge never overlap, so each edge has at most one message under way and one waiting node.
    # -1 means none. A message is identified by the kind and the offer number of the entry that has sent it.
    kind_under_way = np.full(n_edges, -1)
    number_under_way = np.full(n_edges, -1)
    waiting_node = np.full(n_edges, -1)
    while n_ready > 0:
        # Pop a node from the stack, and go through its remaining entries.
        n_ready -= 1
        node = ready_nodes[n_ready]
        while next_place[node] < begins[node + 1]:
            entry = by_node[next_place[node]]
            its_edge = edge[entry]

            # Step 1: take the message that the entry needs off the edge, or wait for it.
            if kind[entry] == ACCEPT or kind[entry] == ANSWER:
                needed_kind = OFFER if kind[entry] == ACCEPT else ACCEPT
                if kind_under_way[its_edge] != needed_kind or number_under_way[its_edge] != offer_number[entry]:
                    waiting_node[its_edge] = node
                    break
                kind_under_way[its_edge] = -1

            # Step 2: put the entry's message on the edge. An ACCEPT takes both steps, since it receives and replies.
            if kind[entry] == OFFER or kind[entry] == ACCEPT:
                kind_under_way[its_edge] = kind[entry]
                number_under_way[its_edge] = offer_number[entry]
                if waiting_node[its_edge] >= 0:  # The other end has waited, and is ready again.
                    ready_nodes[n_ready] = waiting_node[its_edge]
                    n_ready += 1
                    waiting_node[its_edge] = -1

            # Step 3: append the entry to the order.
            order[n_ordered] = entry
            n_ordered += 1
            next_place[node] += 1
    return order[:n_ordered]


def play(gradient, state, coefficients, scratch, data, underway, moves):  # pragma: no cover - compiled
    """Replay all moves with a compiled gradient. Return the first one with a value that is not finite, or -1.

    A move is one event of a node. In a READ, the node computes the gradient at its current point, and keeps it for
    later. In the other moves, it applies that gradient, or takes a step in an exchange of messages.

    Args:
        gradient, data: the compiled gradient, and the problem's data for it.
        state, coefficients, scratch: the state of the rows, the algorithm's coefficients, and working memory.
        underway: the gradients and exchanges that have started and not ended.
        moves: the `MoveTable`.
    """
    dim = len(scratch.x)
    for move_index in range(len(moves.time)):
        row = moves.row[move_index]
        if moves.kind[move_index] == READ:
            read(state, coefficients, scratch, row, moves.time[move_index])
            # `compute` writes the gradient to `scratch.g`, and returns its number of records.
            underway.records[row] = compute(gradient, state, data, scratch, row)
            for c in range(dim):
                underway.gradients[row * dim + c] = scratch.g[c]
        elif not _apply_or_exchange(state, coefficients, scratch, underway, moves, move_index):
            return move_index
    return -1


@njit(cache=True, error_model="numpy", nogil=True, _nrt=False)
def play_on(state, coefficients, scratch, underway, moves, move_index):  # pragma: no cover - compiled
    """Replay moves from `move_index` on, until one needs a gradient or gives a value that is not finite.

    A move is one event of a node: READ takes the point for a gradient, APPLY uses that gradient later, and the others
    are steps in an exchange of messages. The caller computes the gradients:

    1. A READ stores its point in `underway.gradients`, and sets `underway.known[row]` to False.
    2. This function returns before the row's APPLY.
    3. The caller replaces the point with its gradient, sets `known[row]` to True, and calls this function again.

    Args:
        state, coefficients, scratch: the state of the rows, the algorithm's coefficients, and working memory.
        underway: the gradients and exchanges that have started and not ended.

    Returns:
        The index at which the replay has stopped, and whether all results were finite.
    """
    dim = len(scratch.x)
    while move_index < len(moves.time):
        row = moves.row[move_index]
        if moves.kind[move_index] == READ:
            read(state, coefficients, scratch, row, moves.time[move_index])  # writes the point to `scratch.x`
            underway.known[row] = False
            for c in range(dim):
                underway.gradients[row * dim + c] = scratch.x[c]
        elif moves.kind[move_index] == APPLY and not underway.known[row]:
            return move_index, True  # This move has not been made, because it needs its gradient.
        # All other moves are made by the call in this condition, which returns whether the result is finite.
        elif not _apply_or_exchange(state, coefficients, scratch, underway, moves, move_index):
            return move_index, False  # This move has been made, but its result is not finite.
        move_index += 1
    return move_index, True  # All moves have been made, and the index is `len(moves.time)`.


@lean
def _apply_or_exchange(state, coefficients, scratch, underway, moves, move_index):  # pragma: no cover - compiled
    """Make any move other than a READ. Return whether the result is finite.

    - APPLY: the node applies its stored gradient.
    - OFFER: the node starts an exchange, and stores its message in `underway.offers`.
    - ACCEPT: the other end stores its message in `underway.answers`, and updates itself from both messages.
    - ANSWER: the node that started updates itself from both messages.

    Each message has a depth, the length of the longest chain of exchanges that led to it. Despite their names,
    `underway.offered` and `underway.answered` hold no messages, but the depths of the offers and of the answers.
    """
    dim = len(scratch.x)
    row = moves.row[move_index]
    t = moves.time[move_index]
    edge = moves.edge[move_index]
    # Both messages of an exchange are stored under the row of the node that has started it.
    starter_row = moves.buffer_row[move_index]
    # Offers and answers are flat arrays, in which the message of this exchange starts at `offset`.
    offset = starter_row * dim
    # An edge lists its two nodes in a fixed order, whichever starts. This tells the kernel which of them the row is.
    end_of_edge = 1.0 if moves.is_first_end[move_index] else -1.0
    if moves.kind[move_index] == APPLY:
        advance_row_to_time(state, coefficients, scratch, row, t)
        underway.n_records_applied[0] += underway.records[row]
        for c in range(dim):
            scratch.g[c] = underway.gradients[row * dim + c]
        return apply(state, coefficients, scratch, row)
    if moves.kind[move_index] == OFFER:
        start_remote_exchange(state, coefficients, scratch, row, t, underway.offers, offset)
        underway.offered[starter_row] = state.depth[row]
        return True
    if moves.kind[move_index] == ACCEPT:
        start_remote_exchange(state, coefficients, scratch, row, t, underway.answers, offset)
        underway.answered[starter_row] = state.depth[row]
        return finish_remote_exchange(
            state,
            coefficients,
            scratch,
            row,
            edge,
            end_of_edge,
            underway.answers,  # own message
            offset,
            underway.offers,  # received message
            offset,
            underway.offered[starter_row],  # depth of the received message
        )
    # The move is an ANSWER. The call is that of ACCEPT, with the roles of offer and answer swapped.
    advance_row_to_time(state, coefficients, scratch, row, t)
    return finish_remote_exchange(
        state,
        coefficients,
        scratch,
        row,
        edge,
        end_of_edge,
        underway.offers,  # own message
        offset,
        underway.answers,  # received message
        offset,
        underway.answered[starter_row],  # depth of the received message
    )


@njit(cache=True)
def passes(node, kind, edge, starter, answerer, rank_of_node, node_pass, arrival_pass):  # pragma: no cover - compiled
    """Return the pass in which each entry of a trace can be computed. Ranks exchange messages between two passes.

    An entry is one event of a node. READ and APPLY belong to a gradient, and need no message. In an exchange, OFFER
    sends a message, ACCEPT receives it and sends a reply, and ANSWER receives the reply.

    A message arrives in the same pass within a rank, and in the next pass on another rank. So an exchange that starts
    in pass 0 has the passes 0, 0, 0 within a rank, and 0, 1, 2 between two ranks, if no node is further ahead.

    Args:
        node, kind, edge: node, kind and edge of each entry.
        starter: int64 `[m]`, the node that starts the exchanges over each edge.
        answerer: int64 `[m]`, the other node of the edge.
        rank_of_node: `[n]`, the rank of each node.
        node_pass: working memory, int64 `[n]` of zeros: the pass that each node has reached.
        arrival_pass: working memory, int64 `[m]` of zeros: the pass in which each edge's last message arrives.
    """
    pass_of = np.empty(len(node), np.int64)
    for entry in range(len(node)):
        its_node = node[entry]
        its_edge = edge[entry]
        if kind[entry] == READ or kind[entry] == APPLY:
            pass_of[entry] = node_pass[its_node]
            continue
        if kind[entry] != OFFER:  # ACCEPT and ANSWER receive a message, so they wait for its arrival.
            node_pass[its_node] = max(node_pass[its_node], arrival_pass[its_edge])
        pass_of[entry] = node_pass[its_node]
        # Record when the message of an OFFER or an ACCEPT will arrive. For an ANSWER, the recorded value is never read.
        arrival_pass[its_edge] = node_pass[its_node] + (
            # the delay in passes: 1 (True) between two ranks, and 0 (False) within a rank
            rank_of_node[starter[its_edge]] != rank_of_node[answerer[its_edge]]
        )
    return pass_of
