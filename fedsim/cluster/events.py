"""Simulates an asynchronous algorithm on a described cluster."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.cluster.activity import COMPUTE, DOWN, NOTHING, UP, Step
from fedsim.cluster.churn import availability
from fedsim.cluster.clock import NodeClocks
from fedsim.cluster.gossip import Entries, Gossip
from fedsim.engine.events import kernel
from fedsim.engine.events.clocks import NO_PEER, REMOTE, Batch
from fedsim.engine.events.run import Events
from fedsim.errors import Unsupported
from fedsim.live.gossip import starts
from fedsim.live.node_events import ACCEPT, APPLY, OFFER
from fedsim.live.replay import MoveTable, Underway, passes, play, play_on
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from fedsim.cluster.platform import Platform
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
Reals = NDArray[np.float64]
BUFFERS_BY_ROW = ("gradients", "known", "records", "offers", "answers", "offered", "answered")


class _Messages(NamedTuple):
    """Messages between ranks: the node that has started each exchange, whether it is the answer, and both ranks."""

    starter: Ints
    is_answer: NDArray[np.bool_]
    sender: Ints
    receiver: Ints

    def part(self, chosen: NDArray[np.bool_]) -> _Messages:
        return _Messages(self.starter[chosen], self.is_answer[chosen], self.sender[chosen], self.receiver[chosen])

    def between(self, sender: int, receiver: int) -> _Messages:
        return self.part((self.sender == sender) & (self.receiver == receiver))


class ClusterEvents(Events):
    """A `Runner` of the live gossip protocol on simulated clocks. Repeated runs are identical bit for bit.

    Every rank computes the schedule of all nodes, and simulates its own nodes. The schedule also determines passes,
    between which the ranks exchange the messages that they need.

    Args:
        time: speeds and rates of the gossip.
    """

    def __init__(self, *arguments: Any, time: GossipTime, **named: Any) -> None:
        """Set up the runner. `time` has the speeds and rates that determine when the nodes compute and exchange."""
        super().__init__(*arguments, **named)
        if self._table is None or self._uses_dual_gradients:
            raise Unsupported(
                "schedule.kind: cluster supports only algorithms with a table of coefficients (Dynamics) and primal "
                "gradients"
            )
        self._time = time
        stop_limits = named.get("stop") or {}
        self._limit_seconds = stop_limits.get("cluster_seconds", math.inf)

    def start(self) -> None:
        """Initialise the algorithm, the schedule of the gossip, and the buffers for messages."""
        super().start()
        self._setup_seconds = self._seconds_of_setup()
        layout = self._layout
        self._gossip = self._time.gossip(self._has_gradient_events)
        # In an exchange, the edge's starter sends an offer, and the node at the other end answers.
        nodes_of_edges = self._gossip.hosts.ends  # `[m, 2]`
        starting_end = self._gossip.hosts.starting_end  # `[m]`, 0 or 1
        edges = np.arange(len(starting_end))
        self._starter_of_edge = nodes_of_edges[edges, starting_end]
        self._answerer_of_edge = nodes_of_edges[edges, 1 - starting_end]
        self._rank_of_node = layout.owner(layout.topology.position)
        self._allocate_message_buffers()
        # The state and the coefficients, in the form that compiled code needs.
        self._kernel_arrays = self._kernel_arguments()

    def _allocate_message_buffers(self) -> None:
        """Allocate the buffers for messages under way. `_buffer_row_of_node` maps a node to its row in them, or to -1.

        An exchange uses the row of the node that starts it. So this rank needs a row for each of its own nodes, and for
        each remote node that can start an exchange with one of them.
        """
        layout = self._layout
        dim = self._problem.dim
        dtype = self.state.v.dtype
        is_answered_here = self._rank_of_node[self._answerer_of_edge] == layout.rank
        is_started_here = self._rank_of_node[self._starter_of_edge] == layout.rank
        remote_starters = np.unique(self._starter_of_edge[is_answered_here & ~is_started_here])

        self._buffer_row_of_node = np.full(layout.n, -1)
        buffered_nodes = np.concatenate([layout.nodes, remote_starters])
        n_own_nodes = layout.rows
        n_buffered_nodes = n_own_nodes + len(remote_starters)
        self._buffer_row_of_node[buffered_nodes] = np.arange(n_buffered_nodes)
        self._underway = Underway.empty(n_own_nodes, n_buffered_nodes, dim, dtype)

    def _seconds_of_setup(self) -> float:
        """Return the seconds that the algorithm's initialisation takes.

        Each node may have to compute a full gradient, and a server may have to average these.
        """
        needed_names = self._start_gradient_names()  # "gradient", "mean_gradient", both or neither
        nodes = np.arange(self._layout.n)
        clocks = NodeClocks(self._time.platform, self._seed)
        bytes_per_message = self._time.size
        message_bytes = np.full(len(nodes), bytes_per_message)
        if needed_names:
            # Each node computes one gradient (`count`) over all its records (`size`).
            one_gradient_each = np.ones_like(nodes)
            clocks.play(Step(COMPUTE, nodes=nodes, count=one_gradient_each, size=self._problem.records))
        if "mean_gradient" in needed_names:
            # Each node uploads its gradient and downloads the mean. It computes no gradients (`count`) meanwhile.
            clocks.play(Step(UP, nodes=nodes, count=NOTHING, size=message_bytes))
            clocks.play(Step(DOWN, nodes=nodes, count=NOTHING, size=message_bytes))
        return clocks.latest

    def _make_player(self) -> Any:
        return None  # `_play_entries` simulates the events instead.

    def advance(self, until: float) -> None:
        """Simulate the scheduled events up to the time `until`, unless a limit ends the run earlier.

        The limit may be on seconds or on a count, such as gradients. `self.reached_limit` then gets its name.
        """
        # Convert the limit from seconds to the time of events, which is 0 when the initialisation has ended.
        time_limit = (self._limit_seconds - self._setup_seconds) / self._time.unit
        end = min(until, time_limit)
        while self._now < end and not self.reached_limit:
            events = self._gossip.until(end)
            if not len(events.time):  # No further event happens before `end`.
                self._now = end
                break
            events, time_reached = self._cut_to_budget(events)
            self._play_entries(events)
            self._now = max(self._now, time_reached)
        if end == time_limit and not self.reached_limit:
            self.reached_limit = "cluster_seconds"

    def _cut_to_budget(self, events: Entries) -> tuple[Entries, float]:
        """Return the first events that the limits on counts allow, and the time that the run reaches with them.

        If a limit is reached, `_within_budget` stores its name in `self.reached_limit`.
        """
        last_time = float(events.time[-1])
        if not self._budget:
            return events, last_time
        # Only the events with costs decide how long the budget lasts.
        _, allowed_time = self._within_budget(self._events_with_costs(events), last_time)
        # Keep all events up to that time, also those without costs.
        n_allowed = int(np.searchsorted(events.time, allowed_time, side="right"))
        return events.part(slice(n_allowed)), allowed_time

    def _events_with_costs(self, entries: Entries) -> Batch:
        """Return the applied gradients and the accepted exchanges, in the form that the budget reads."""
        counted = entries.part((entries.kind == APPLY) | (entries.kind == ACCEPT))
        # Nodes of other ranks have a negative row. The budget skips their events, so each event counts on one rank.
        node_row = self._row_of_node[counted.node]
        # The budget only needs to know whether the node has a partner. A gradient has none (`NO_PEER`), and any other
        # value, such as `REMOTE`, marks an exchange.
        is_gradient = counted.kind == APPLY
        partner_marker = np.where(is_gradient, NO_PEER, REMOTE)
        return Batch(counted.time, first_row=node_row, second_row=partner_marker, edge=counted.edge)

    def _play_entries(self, events: Entries) -> None:
        """Simulate the scheduled events of this rank's nodes, and count their costs.

        Raises:
            Diverged: an event gives a value that is not finite. The costs are counted up to that event.
        """
        if self._layout.size == 1:
            played = events
            first_diverged = self._play_table(self._event_table(events))
        else:
            played, first_diverged = self._play_with_other_ranks(events)
        # `first_diverged` is an index into `played`, or -1 if all values are finite.
        events_to_count = played.part(slice(first_diverged + 1)) if first_diverged >= 0 else played
        self._charge(events_to_count)
        self._raise_if_diverged(played, first_diverged)

    def _play_with_other_ranks(self, events: Entries) -> tuple[Entries, int]:
        """Simulate this rank's share of all nodes' events, in passes between which the ranks exchange messages.

        Returns:
            This rank's events in the order of simulation, and the index of the first with a non-finite value, or -1.
        """
        pass_of_event = self._assign_passes(events)
        local_indices = np.flatnonzero(self._rank_of_node[events.node] == self._layout.rank)
        local_indices_by_pass = local_indices[np.argsort(pass_of_event[local_indices], kind="stable")]
        played = events.part(local_indices_by_pass)
        first_diverged = self._play_passes(events, local_indices_by_pass, pass_of_event)
        return played, first_diverged

    def _assign_passes(self, events: Entries) -> Ints:
        """Return the number of the pass in which each event can be simulated.

        The ranks work in passes, and trade messages in between. An event that needs a message waits for a later pass.
        """
        scratch_by_node = np.zeros(self._layout.n, np.int64)
        scratch_by_edge = np.zeros(len(self._starter_of_edge), np.int64)
        return passes(
            events.node, events.kind, events.edge, self._starter_of_edge, self._answerer_of_edge, self._rank_of_node,
            scratch_by_node, scratch_by_edge,
        )  # fmt: skip

    def _raise_if_diverged(self, played: Entries, first_diverged: int) -> None:
        """Raise `Diverged` on all ranks if any has diverged. `first_diverged` is an index into `played`, or -1."""
        # The error takes its time and node from a `Batch`, which has room for both nodes of an exchange. In our events
        # only one node acts at a time, so we give that node twice.
        acting_row = self._row_of_node[played.node]
        batch = Batch(played.time, first_row=acting_row, second_row=acting_row, edge=played.edge)
        self._refuse_divergence(batch, first_diverged)

    def _event_table(self, events: Entries) -> MoveTable:
        """Return scheduled events as the table that the compiled simulation reads."""
        edge = np.maximum(events.edge, 0)  # An event without an edge has -1, and gets edge 0 as a placeholder.
        # The messages of an exchange lie in the buffer row of the node that starts it.
        starter = self._starter_of_edge[edge]
        buffer_row = self._buffer_row_of_node[starter]
        is_first_end = self._ends[edge, 0] == events.node
        return MoveTable(events.time, events.kind, self._row_of_node[events.node], edge, buffer_row, is_first_end)

    def _play_table(self, table: MoveTable) -> int:
        """Simulate a table of events in order. Return the index of the first with a non-finite value, or -1."""
        if self._compiled is None:
            return self._play_with_python_gradients(table)
        gradient, problem_data = self._compiled_gradient()
        state, coefficients, scratch = self._kernel_arrays
        # `with_gradient` calls `play`, the compiled loop over the events, with the remaining arguments. The loop
        # updates the nodes' `state`, and keeps their unfinished gradients and exchanges in `self._underway`.
        return kernel.with_gradient(play, gradient, state, coefficients, scratch, problem_data, self._underway, table)

    def _play_with_python_gradients(self, table: MoveTable) -> int:
        """Simulate a table of events without a compiled gradient, and return the same index as `_play_table`.

        `play_on` stops before an event that needs a gradient, after one with a non-finite value, or at the end.
        """
        n_events = len(table.time)
        resume_at = 0
        while resume_at < n_events:
            stopped_at, is_finite = play_on(*self._kernel_arrays, self._underway, table, resume_at)
            if not is_finite:
                return stopped_at
            needs_gradient = stopped_at < n_events
            if needs_gradient:
                self._compute_pending_gradients()
            resume_at = stopped_at
        return -1

    def _compute_pending_gradients(self) -> None:
        """Compute all pending gradients in one batch, since their nodes work at the same time.

        Each node has one row in a buffer. It holds the point of a pending gradient, which the gradient then replaces.
        """
        is_pending = ~self._underway.known
        rows = np.flatnonzero(is_pending)
        buffer = self._underway.gradients.reshape(-1, self._problem.dim)  # a view, `[rows of this rank, dim]`
        gradient_counts = self.state.gradients  # how many gradients each node has had so far
        n_earlier_gradients = gradient_counts[rows]  # This selects each node's random batch.
        oracle = self._gradients.uncounted()  # Gradients count as costs only when they are applied.
        # `primal` returns the ordinary gradients at the points, as opposed to dual gradients.
        buffer[rows] = oracle.primal(rows, torch.from_numpy(buffer[rows]), n_earlier_gradients).numpy()
        self._underway.records[rows] = self._gradients.samples(rows, n_earlier_gradients)
        self._underway.known[rows] = True

    def _play_passes(self, events: Entries, order: Ints, pass_of_event: Ints) -> int:
        """Simulate this rank's events pass by pass, and exchange messages with the other ranks after each pass.

        Args:
            events: the events of all ranks.
            order: the indices of this rank's events, sorted by pass.
            pass_of_event: the pass of each event. From other ranks, an event only needs messages of earlier passes.

        Returns:
            The position in `order` of the first event with a value that is not finite, or -1.
        """
        messages, pass_of_message = self._messages_between_ranks(events, pass_of_event)
        event_table = self._event_table(events.part(order))
        sorted_passes = pass_of_event[order]
        first_diverged = -1
        n_passes = int(pass_of_event.max(initial=0)) + 1
        for pass_number in range(n_passes):
            # This rank's events of the pass are the rows `begin:end` of the table.
            begin, end = np.searchsorted(sorted_passes, [pass_number, pass_number + 1])
            table_of_pass = MoveTable(*(column[begin:end] for column in event_table))  # pyright: ignore
            diverged_in_pass = self._play_table(table_of_pass)
            # A rank continues after a divergence, because the others wait for its messages.
            if first_diverged < 0 and diverged_in_pass >= 0:
                first_diverged = begin + diverged_in_pass
            self._exchange_between_ranks(messages.part(pass_of_message == pass_number))
        return int(first_diverged)

    def _messages_between_ranks(self, events: Entries, pass_of_event: Ints) -> tuple[_Messages, Ints]:
        """Return the offers and answers that travel between ranks, and the pass after which each is sent.

        A pass is a group of events that the ranks simulate before they trade messages. In an exchange, one node starts
        with an offer, and the other accepts by sending an answer. Both messages are identified by the starting node.
        """
        sending_events = np.flatnonzero((events.kind == OFFER) | (events.kind == ACCEPT))
        edge = events.edge[sending_events]
        starting_node = self._starter_of_edge[edge]
        is_answer = events.kind[sending_events] == ACCEPT
        receiving_node = np.where(is_answer, starting_node, self._answerer_of_edge[edge])
        sender_rank = self._rank_of_node[events.node[sending_events]]
        receiver_rank = self._rank_of_node[receiving_node]
        crosses_ranks = sender_rank != receiver_rank
        messages = _Messages(starting_node, is_answer, sender_rank, receiver_rank)
        return messages.part(crosses_ranks), pass_of_event[sending_events[crosses_ranks]]

    def _exchange_between_ranks(self, messages: _Messages) -> None:
        """Send and receive this rank's part of some messages. Every rank knows all of them from the schedule."""
        rank = self._layout.rank
        target_ranks = np.unique(messages.receiver[messages.sender == rank]).tolist()
        source_ranks = np.unique(messages.sender[messages.receiver == rank]).tolist()
        outgoing = {peer: self._packed(messages.between(rank, peer)) for peer in target_ranks}
        incoming = {peer: self._receive_buffer(messages.between(peer, rank)) for peer in source_ranks}
        if outgoing or incoming:
            self._layout.transport.exchange(outgoing, incoming)
        for peer, body in incoming.items():
            self._unpack(body, messages.between(peer, rank))

    def _packed(self, messages: _Messages) -> NDArray[np.uint8]:
        """Return the bytes of some messages, as one transfer."""
        return np.concatenate([as_bytes(buffer[rows]) for buffer, rows in self._pieces_of(messages)])

    def _receive_buffer(self, messages: _Messages) -> NDArray[np.uint8]:
        """Return an empty array for the bytes of some messages. Each message is a vector and one int64 counter."""
        n_messages = len(messages.starter)
        bytes_per_coordinate = self._underway.offers.dtype.itemsize
        vector_bytes = self._problem.dim * bytes_per_coordinate
        counter_bytes = 8
        return np.empty(n_messages * (counter_bytes + vector_bytes), np.uint8)

    def _pieces_of(self, messages: _Messages) -> list[tuple[NDArray, Ints]]:
        """Return where some messages are stored, as four pairs `(buffer, rows)`. A transfer packs them in this order.

        A message is a vector and an int64 counter. The counter says how many exchanges in a row have led to the vector.
        """
        # An offer and its answer have the same row in their buffers: that of the node which has started the exchange.
        row_of_message = self._buffer_row_of_node[messages.starter]
        offer_rows = row_of_message[~messages.is_answer]
        answer_rows = row_of_message[messages.is_answer]
        buffers = self._underway
        dim = self._problem.dim
        return [
            (buffers.offers.reshape(-1, dim), offer_rows),  # vectors of the offers
            (buffers.offered, offer_rows),  # their counters
            (buffers.answers.reshape(-1, dim), answer_rows),  # vectors of the answers
            (buffers.answered, answer_rows),  # their counters
        ]

    def _unpack(self, body: NDArray[np.uint8], messages: _Messages) -> None:
        """Copy the bytes of a transfer into the buffers of its messages. This reverses `_packed`."""
        unread = body
        for buffer, rows in self._pieces_of(messages):
            bytes_per_row = buffer[:1].nbytes
            n_bytes = len(rows) * bytes_per_row
            piece, unread = unread[:n_bytes], unread[n_bytes:]
            row_shape = buffer.shape[1:]  # `[dim]` for vectors, and empty for counters
            buffer[rows] = piece.view(buffer.dtype).reshape(len(rows), *row_shape)

    def _charge(self, events: Entries) -> None:
        """Count the exchanges and the applied gradients among these events, and the gradients' training samples.

        An exchange counts once, when its offer is accepted.
        """
        exchange_edges = events.edge[events.kind == ACCEPT]
        n_gradients = int(np.count_nonzero(events.kind == APPLY))
        self._count_exchanges(exchange_edges)
        self.counts.gradients += n_gradients
        sample_counter = self._underway.n_records_applied  # a one-element array, to which the compiled code adds
        self.counts.samples += int(sample_counter[0])
        sample_counter[0] = 0
        self._n_events += n_gradients + len(exchange_edges)

    def state_metrics(self) -> dict[str, float]:
        """Return the time that has passed on the cluster."""
        return {"cluster_seconds": self._setup_seconds + self._now * self._time.unit}

    def facts(self) -> dict[str, Any]:
        """Return the unit of time, and the numbers of planned and completed exchanges."""
        return {"player": "cluster", "gossip": {"unit_seconds": self._time.unit, **exchanges(self._gossip)}}

    @property
    def row_names(self) -> frozenset[str]:
        """Names of the saved arrays that have one row for each node of this rank."""
        buffer_names = [f"underway.{name}" for name in BUFFERS_BY_ROW]
        return frozenset([*self.final(), *self.state._fields, *buffer_names])

    def save(self) -> dict[str, np.ndarray]:
        """Return the state, unfinished gradients and exchanges, and all clocks. All ranks call this."""
        saved = dict(self._saved_state())
        for name in BUFFERS_BY_ROW:  # the buffers of unfinished gradients and exchanges
            saved[f"underway.{name}"] = np.array(self._own_rows_of_buffer(name))
        # The schedule of the gossip contains the clocks of all nodes and edges.
        for name, array in self._gossip.save().items():
            saved[f"clock.{name}"] = np.array(array)
        return saved

    def _own_rows_of_buffer(self, name: str) -> NDArray:
        """Return a buffer of unfinished work with one row for each node of this rank: a vector or a single value."""
        buffer = getattr(self._underway, name)
        holds_flattened_vectors = name in ("gradients", "offers", "answers")
        if holds_flattened_vectors:
            buffer = buffer.reshape(-1, self._problem.dim)
        # This rank's nodes come first. Any further rows belong to the nodes of other ranks.
        return buffer[: self._layout.rows]

    def load(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the state, all clocks, and the buffers of unfinished gradients and exchanges. All ranks call this."""
        self._load_state(saved)
        clocks = {name.removeprefix("clock."): array for name, array in saved.items() if name.startswith("clock.")}
        self._gossip.load(clocks)
        # A buffer begins with the part of this rank's nodes, and only that part was saved.
        for name in BUFFERS_BY_ROW:
            own_part = saved[f"underway.{name}"].reshape(-1)
            buffer = getattr(self._underway, name)
            buffer[: len(own_part)] = own_part
        # The rest holds the offers (requests for an exchange) of other ranks' nodes. All ranks exchange these again.
        self._resend_offers()

    def _resend_offers(self) -> None:
        """Send each node's last offer, the message that starts an exchange, to every rank that may have to answer.

        A checkpoint has an offer only in the buffer of the sender's rank, so this restores the other ranks' copies.
        """
        answering_rank_of_edge = self._rank_of_node[self._answerer_of_edge]
        # Several edges may give the same pair of a starting node and an answering rank, which needs only one message.
        pair_of_edge = np.stack([self._starter_of_edge, answering_rank_of_edge])  # `[2, m]`
        nodes, receiving_ranks = np.unique(pair_of_edge, axis=1)
        sending_ranks = self._rank_of_node[nodes]
        is_answer = np.zeros(len(nodes), np.bool_)
        offers = _Messages(starter=nodes, is_answer=is_answer, sender=sending_ranks, receiver=receiving_ranks)
        self._exchange_between_ranks(offers.part(sending_ranks != receiving_ranks))


@dataclass(frozen=True, eq=False)
class GossipTime:
    """Speeds and rates of live gossip on a cluster. They do not depend on the values of the models.

    Attributes:
        platform: speeds and links.
        records: int64 `[n]`, records of each node's gradient.
        given: seconds of one unit of time. None: the time in which nodes compute one gradient, on average.
        size: bytes of a message.
        rates: float64 `[m]`, planned exchanges of each edge per unit of time.
        seed: seed of all clocks.
    """

    platform: Platform
    layout: Layout
    records: Ints
    given: float | None
    size: int
    rates: Reals
    seed: int

    @cached_property
    def unit(self) -> float:
        """Seconds of one unit of time."""
        return self.given or self.platform.unit(self.records)

    def gossip(self, gradients: bool = True) -> Gossip:
        """Return a new simulation of the protocol, at its start. Without `gradients`, nodes only exchange messages."""
        ends = self.layout.topology.edges
        if gradients:
            seconds_per_gradient = self.platform.seconds_of_gradients(self.records)
        else:
            seconds_per_gradient = None
        starting_end = starts(self.layout, ends)  # 0 or 1 for each edge
        return Gossip(
            self.platform,
            unit=self.unit,  # seconds of one unit of time
            gradients=seconds_per_gradient,
            size=self.size,  # bytes of a message
            ends=ends,
            start=starting_end,
            rates=self.rates,
            seed=self.seed,
        )

    @cached_property
    def trial_gossip(self) -> Gossip:
        """A finished trial simulation, in which all nodes are available and only exchange messages.

        Its counts show how many of the planned exchanges the links allow.
        """
        without_absences = replace(self, platform=replace(self.platform, churn=None))
        gossip = without_absences.gossip(gradients=False)
        end = max(MIN_TRIAL_TIME, TRIAL_EXCHANGES / self.rates.sum())
        # Each call advances the simulation by a chunk of events, and returns none at the end.
        while len(gossip.until(end).time):
            pass
        return gossip

    @cached_property
    def possible(self) -> Reals:
        """The rates of exchanges that the cluster can achieve, float64 `[m]`.

        Slow links and absent nodes both reduce the planned `rates`.
        """
        completed_fraction = self._completed_fraction_in_trial()
        node_availability = availability(self.platform.churn, self.layout.n)
        both_ends_available = node_availability[self.layout.topology.edges].prod(axis=1)
        return self.rates * completed_fraction * both_ends_available

    def _completed_fraction_in_trial(self) -> Reals:
        """Return the fraction of each edge's requested exchanges that a trial simulation completes, `[m]`."""
        trial = self.trial_gossip.progress
        fraction = _estimated_fraction_by_edge(n_completed=trial.done, n_requested=trial.ticks)
        # A fraction near or above 1 counts as 1. The few uncompleted exchanges may just have been running at the end.
        return np.where(fraction > FULL_RATE_SHARE, 1.0, fraction)

    @property
    def keeps_up(self) -> bool:
        """Whether all planned exchanges are completed, apart from those that are still running."""
        return bool((self.possible == self.rates).all())


# Exchanges in the trial that determines the possible rates.
TRIAL_EXCHANGES = 200_000
# Minimal duration of the trial in units of time. It takes a while until the first exchanges are completed.
MIN_TRIAL_TIME = 50.0
# An edge needs this number of exchanges for a meaningful rate.
MIN_EXCHANGES = 20
# If a larger fraction of the planned exchanges is completed, the others are assumed to be still running.
FULL_RATE_SHARE = 0.95


def _estimated_fraction_by_edge(n_completed: Ints, n_requested: Ints) -> Reals:
    """Estimate `n_completed / n_requested` for each edge, `[m]`. An estimate is never 0, but may slightly exceed 1.

    An edge with too few requests for a meaningful estimate gets the fraction of all edges together.
    """
    # Both numerators are at least 1, so that no estimate is 0. Both denominators are at least 1, too.
    individual = (n_completed + 1) / np.maximum(n_requested, 1)
    pooled = max(int(n_completed.sum()), 1) / max(int(n_requested.sum()), 1)
    has_enough_requests = n_requested >= MIN_EXCHANGES
    return np.where(has_enough_requests, individual, pooled)


def exchanges(gossip: Gossip) -> dict[str, Any]:
    """Return the numbers of planned and completed exchanges, and the completed fraction of the worst edge.

    Edges with few planned exchanges cannot be the worst, because their fraction means little.
    """
    planned = gossip.progress.ticks
    completed = gossip.progress.done
    has_enough = planned >= MIN_EXCHANGES
    worst = float((completed[has_enough] / planned[has_enough]).min(initial=1.0))
    return {"wanted": int(planned.sum()), "made": int(completed.sum()), "worst_edge": worst}
