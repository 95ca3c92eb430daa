"""Simulates an asynchronous algorithm on a described cluster.

Nodes follow the protocol of live gossip. In an exchange, the edge's *starter* sends an offer, and the node at the other
end answers. `GossipTime` has the speeds and rates from which `gossip.py` schedules all events, and `ClusterEvents`
applies these events to the models.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.speeds import unit_for_links
from fedsim.cluster.activity import COMPUTE, DOWN, NOTHING, UP, Step
from fedsim.cluster.churn import availability
from fedsim.cluster.clock import NodeClocks
from fedsim.cluster.gossip import Entries, Gossip
from fedsim.engine.bounds import time_at
from fedsim.engine.events import kernel
from fedsim.engine.events.clocks import NO_PEER, REMOTE, Batch
from fedsim.engine.events.run import Events
from fedsim.engine.runner import Unchecked
from fedsim.errors import Unsupported
from fedsim.live.gossip import starts
from fedsim.live.node_events import ACCEPT, ANSWER, APPLY, OFFER
from fedsim.live.replay import MoveTable, Underway, passes, play, play_on
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from fedsim.cluster.platform import Platform
    from fedsim.parallel.layout import Layout

Ints = NDArray[np.int64]
Reals = NDArray[np.float64]
BUFFERS_BY_ROW = ("gradients", "known", "records", "offers", "answers", "offered", "answered")
# Exchanges in the trial that determines the possible rates.
TRIAL_EXCHANGES = 200_000
# Minimal duration of the trial in units of time. It takes a while until the first exchanges are completed.
MIN_TRIAL_TIME = 50.0
# An edge needs this number of exchanges for a meaningful rate.
MIN_EXCHANGES = 20
# If a larger fraction of the planned exchanges is completed, the others are assumed to be still running.
FULL_RATE_SHARE = 0.95
# If a node of the trial waits for answers for more than this share of the time, the unit grows by the factor.
OVERLOAD, FURTHER_STRETCH = 0.9, 1.25


class ClusterEvents(Events):
    """A `Runner` of the live gossip protocol on simulated clocks. Repeated runs are identical bit for bit.

    Every rank computes the schedule of all nodes, and simulates its own nodes. The schedule also determines passes,
    between which the ranks exchange the messages that they need.

    Args:
        time: speeds and rates of the gossip.
    """

    def __init__(self, *arguments: Any, time: GossipTime, **named: Any) -> None:
        super().__init__(*arguments, **named)
        if self._table is None or self._uses_dual_gradients:
            raise Unsupported(
                "schedule.kind: cluster supports only algorithms with a table of coefficients (Dynamics) and primal "
                "gradients"
            )
        self._time = time

    def start(self) -> None:
        """Initialise the algorithm, the schedule of the gossip, and the buffers for messages."""
        super().start()
        layout = self._layout
        self._setup_seconds = self._seconds_of_setup()
        # The time of events is 0 when the initialisation has ended.
        self._time_limit = time_at(self.limits.seconds, self._time.unit, self._setup_seconds)
        self._gossip = self._time.gossip(self._has_gradient_events)
        hosts = self._gossip.hosts
        edges = np.arange(len(hosts.ends))
        self._starter_of_edge = hosts.ends[edges, hosts.starting_end]
        self._answerer_of_edge = hosts.ends[edges, 1 - hosts.starting_end]
        self._rank_of_node = layout.owner(layout.topology.position)

        # Both messages of an exchange lie in the buffer row of its starter. So this rank needs a row for each of its
        # own nodes, and then for each remote node that can start an exchange with one of them.
        is_answered_here = self._rank_of_node[self._answerer_of_edge] == layout.rank
        is_started_here = self._rank_of_node[self._starter_of_edge] == layout.rank
        remote_starters = np.unique(self._starter_of_edge[is_answered_here & ~is_started_here])
        starters = np.concatenate([layout.nodes, remote_starters])
        self._buffer_row_of_node = np.full(layout.n, -1)
        self._buffer_row_of_node[starters] = np.arange(len(starters))
        self._underway = Underway.empty(layout.rows, len(starters), self._problem.dim, self.state.v.dtype)
        self._kernel_arrays = self._kernel_arguments()

    def _seconds_of_setup(self) -> float:
        """Return the seconds that the algorithm's initialisation takes.

        Each node may have to compute a full gradient, and a server may have to average these.
        """
        required = self._start_gradient_names()
        nodes = np.arange(self._layout.n)
        clocks = NodeClocks(self._time.platform, self._seed)
        if required:
            clocks.play(Step(COMPUTE, nodes=nodes, count=np.ones_like(nodes), size=self._problem.records))
        if "mean_gradient" in required:
            message_bytes = np.full(len(nodes), self._time.size)
            clocks.play(Step(UP, nodes=nodes, count=NOTHING, size=message_bytes))
            clocks.play(Step(DOWN, nodes=nodes, count=NOTHING, size=message_bytes))
        return clocks.latest

    def _make_player(self) -> Any:
        return None  # `_play_entries` simulates the events instead.

    def advance(self, until: float) -> None:
        """Simulate the scheduled events up to the time `until`, unless a limit ends the run earlier.

        The limit may be on seconds or on a count, such as gradients. `self.reached_limit` then gets its name.
        """
        end = min(until, self._time_limit)
        while self._now < end and not self.reached_limit:
            events = self._gossip.until(end)
            if not len(events.time):  # No further event happens before `end`.
                self._now = end
                break
            events, time_reached = self._cut_to_budget(events)
            self._play_entries(events)
            self._now = max(self._now, time_reached)
        if end == self._time_limit:
            self.limits.end_at_seconds()

    def _cut_to_budget(self, events: Entries) -> tuple[Entries, float]:
        """Return the first events that the limits on counts allow, and the time that the run reaches with them.

        If a limit is reached, `_within_budget` stores its name in `self.reached_limit`.
        """
        last_time = float(events.time[-1])
        if not self.limits.bounds:
            return events, last_time
        _, allowed_time = self._within_budget(self._with_costs(events), last_time)
        # Keep all events up to that time, also those without costs.
        n_allowed = int(np.searchsorted(events.time, allowed_time, side="right"))
        return events.part(slice(n_allowed)), allowed_time

    def _with_costs(self, events: Entries) -> Batch:
        """Return the events that have costs: applied gradients, and accepted exchanges.

        Those of other ranks' nodes have negative rows. Every event with a second row other than `NO_PEER` counts as an
        exchange.
        """
        costly = events.part((events.kind == APPLY) | (events.kind == ACCEPT))
        second_row = np.where(costly.kind == APPLY, NO_PEER, REMOTE)
        return Batch(costly.time, self._row_of_node[costly.node], second_row, costly.edge)

    def _play_entries(self, events: Entries) -> None:
        """Simulate the scheduled events of this rank's nodes, and count their costs.

        Raises:
            Diverged: an event gives a value that is not finite. The costs are counted up to that event.
        """
        before = self._tally()
        message_depths = [self._buffer(name)[: self._layout.rows].copy() for name in ("offered", "answered")]
        if self._layout.size == 1:
            played, first_diverged = events, self._play_in_order(events)
        else:
            played, first_diverged = self._play_in_passes(events)

        def refuse_divergence() -> None:
            of_ranks = [index for index in self._layout.transport.gather_objects(first_diverged) if index >= 0]
            if of_ranks:
                first = events.part(slice(min(of_ranks) + 1))
                longest_chain = self._longest_chain_of_messages(first, before.depth, *message_depths)
                counted = self._with_costs(first).counted_here()
                raise self._divergence(float(first.time[-1]), int(first.node[-1]), before, counted, longest_chain)

        self._check(Unchecked(first_diverged >= 0, refuse_divergence))

        # A gradient counts when it is applied, and an exchange when its offer is accepted.
        exchange_edges = played.edge[played.kind == ACCEPT]
        n_gradients = int(np.count_nonzero(played.kind == APPLY))
        self._count_exchanges(exchange_edges)
        self.counts.gradients += n_gradients
        self.counts.samples += int(self._underway.n_records_applied[0])  # The compiled code has added them up.
        self._underway.n_records_applied[0] = 0
        self._n_events += n_gradients + len(exchange_edges)

    def _longest_chain_of_messages(self, events: Entries, *depths_before: Ints) -> int:
        """Return the longest chain of exchanges after `events`, from the depths of the rows, offers and answers."""
        depth, offered, answered = map(self._by_node, depths_before)
        for node, kind, edge in zip(events.node.tolist(), events.kind.tolist(), events.edge.tolist(), strict=True):
            if kind == OFFER:
                offered[node] = depth[node]
            elif kind == ACCEPT:
                starter = int(self._starter_of_edge[edge])
                answered[starter] = depth[node]
                depth[node] = max(depth[node], offered[starter]) + 1
            elif kind == ANSWER:
                depth[node] = max(depth[node], answered[node]) + 1
        return max(depth.values())

    def _play_in_order(self, events: Entries) -> int:
        """Simulate events of this rank's nodes. Return the index of the first with a non-finite value, or -1."""
        edge = np.maximum(events.edge, 0)  # An event without an edge has -1, and gets edge 0 as a placeholder.
        buffer_row = self._buffer_row_of_node[self._starter_of_edge[edge]]
        is_first_end = self._ends[edge, 0] == events.node
        moves = MoveTable(events.time, events.kind, self._row_of_node[events.node], edge, buffer_row, is_first_end)
        if self._compiled is not None:
            gradient, problem_data = self._compiled_gradient()
            return kernel.with_gradient(play, gradient, *self._kernel_arrays, problem_data, self._underway, moves)

        # `play_on` stops before an event that needs a gradient, after one with a non-finite value, or at the end.
        position = 0
        while position < len(moves.time):
            position, is_finite = play_on(*self._kernel_arrays, self._underway, moves, position)
            if not is_finite:
                return position
            if position < len(moves.time):
                self._compute_pending_gradients()
        return -1

    def _compute_pending_gradients(self) -> None:
        """Replace the points of all pending gradients by these gradients. Their nodes work at the same time."""
        rows = np.flatnonzero(~self._underway.known)
        buffer = self._buffer("gradients")
        n_earlier_gradients = self.state.gradients[rows]  # This selects each node's minibatch.
        oracle = self._gradients.uncounted()  # Gradients count as costs only when they are applied.
        buffer[rows] = oracle.primal(rows, torch.from_numpy(buffer[rows]), n_earlier_gradients).numpy()
        self._underway.records[rows] = self._gradients.samples(rows, n_earlier_gradients)
        self._underway.known[rows] = True

    def _buffer(self, name: str) -> NDArray:
        """Return a view of a buffer of unfinished work with a vector or a value in each row. Own nodes come first."""
        buffer = getattr(self._underway, name)
        return buffer.reshape(-1, self._problem.dim) if name in ("gradients", "offers", "answers") else buffer

    # Several ranks

    def _play_in_passes(self, events: Entries) -> tuple[Entries, int]:
        """Simulate this rank's share of all nodes' events, and exchange messages with other ranks after each pass.

        Returns:
            This rank's events in the order of simulation, and the first with a non-finite value in `events`, or -1.
        """
        # An event that needs a message from another rank waits for a later pass than the one that sends it.
        scratch = np.zeros(self._layout.n, np.int64), np.zeros(len(self._starter_of_edge), np.int64)
        ends = self._starter_of_edge, self._answerer_of_edge
        pass_of_event = passes(events.node, events.kind, events.edge, *ends, self._rank_of_node, *scratch)
        own_events = np.flatnonzero(self._rank_of_node[events.node] == self._layout.rank)
        order = own_events[np.argsort(pass_of_event[own_events], kind="stable")]
        played = events.part(order)
        n_passes = int(pass_of_event.max(initial=0)) + 1
        pass_begins = np.searchsorted(pass_of_event[order], np.arange(n_passes + 1))

        # An offer goes to the answerer of its edge, and accepting it sends the answer to the starter.
        is_sending = (events.kind == OFFER) | (events.kind == ACCEPT)
        sending = events.part(is_sending)
        starter = self._starter_of_edge[sending.edge]
        is_answer = sending.kind == ACCEPT
        receiver = np.where(is_answer, starter, self._answerer_of_edge[sending.edge])
        messages = _Messages(starter, is_answer, self._rank_of_node[sending.node], self._rank_of_node[receiver])
        crosses_ranks = messages.sender != messages.receiver
        messages = messages.part(crosses_ranks)
        pass_of_message = pass_of_event[is_sending][crosses_ranks]

        diverged_events = []
        for number, (begin, end) in enumerate(pairwise(pass_begins.tolist())):
            diverged = self._play_in_order(played.part(slice(begin, end)))
            # A rank continues after a divergence, because the others wait for its messages.
            if diverged >= 0:
                diverged_events.append(order[begin + diverged])
            self._exchange_between_ranks(messages.part(pass_of_message == number))
        return played, int(min(diverged_events, default=-1))

    def _exchange_between_ranks(self, messages: _Messages) -> None:
        """Send and receive this rank's part of some messages. Every rank knows all of them from the schedule."""
        rank = self._layout.rank
        outgoing = {}
        for peer in np.unique(messages.receiver[messages.sender == rank]).tolist():
            pieces = self._pieces_of(messages.between(rank, peer))
            outgoing[peer] = np.concatenate([as_bytes(buffer[rows]) for buffer, rows in pieces])
        pieces_by_sender = {
            peer: self._pieces_of(messages.between(peer, rank))
            for peer in np.unique(messages.sender[messages.receiver == rank]).tolist()
        }
        incoming = {
            peer: np.empty(sum(len(rows) * buffer[:1].nbytes for buffer, rows in pieces), np.uint8)
            for peer, pieces in pieces_by_sender.items()
        }
        if outgoing or incoming:
            self._layout.transport.exchange(outgoing, incoming)

        for peer, unread in incoming.items():
            for buffer, rows in pieces_by_sender[peer]:
                n_bytes = len(rows) * buffer[:1].nbytes
                buffer[rows] = unread[:n_bytes].view(buffer.dtype).reshape(len(rows), *buffer.shape[1:])
                unread = unread[n_bytes:]

    def _pieces_of(self, messages: _Messages) -> list[tuple[NDArray, Ints]]:
        """Return where some messages are stored, as pairs `(buffer, rows)`. A transfer packs them in this order.

        A message is a vector and its depth, the length of the longest chain of exchanges that has led to the vector.
        """
        rows = self._buffer_row_of_node[messages.starter]
        offer_rows = rows[~messages.is_answer]
        answer_rows = rows[messages.is_answer]
        return [
            (self._buffer("offers"), offer_rows),
            (self._buffer("offered"), offer_rows),  # their depths
            (self._buffer("answers"), answer_rows),
            (self._buffer("answered"), answer_rows),  # their depths
        ]

    # Results and checkpoints

    def state_metrics(self) -> dict[str, float]:
        """Return the time that has passed on the cluster."""
        return {"cluster_seconds": self._setup_seconds + self._now * self._time.unit}

    def facts(self) -> dict[str, Any]:
        """Return the unit of time, and the numbers of planned and completed exchanges."""
        planned = self._gossip.progress.ticks
        completed = self._gossip.progress.done
        # The completed fraction of an edge with few planned exchanges means little, so it cannot be the worst.
        has_enough = planned >= MIN_EXCHANGES
        gossip = {
            "unit_seconds": self._time.unit,
            "wanted": int(planned.sum()),
            "made": int(completed.sum()),
            "worst_edge": float((completed[has_enough] / planned[has_enough]).min(initial=1.0)),
        }
        return {"player": "cluster", "gossip": gossip}

    @property
    def row_names(self) -> frozenset[str]:
        """Names of the saved arrays that have one row for each node of this rank."""
        buffer_names = [f"underway.{name}" for name in BUFFERS_BY_ROW]
        return frozenset([*self.final(), *self.state._fields, *buffer_names])

    def save(self) -> dict[str, np.ndarray]:
        """Return the state, unfinished gradients and exchanges, and all clocks. All ranks call this."""
        return {
            **self._saved_state(),
            **{f"underway.{name}": np.array(self._buffer(name)[: self._layout.rows]) for name in BUFFERS_BY_ROW},
            **{f"clock.{name}": np.array(array) for name, array in self._gossip.save().items()},
        }

    def load(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the state, all clocks, and the buffers of unfinished gradients and exchanges. All ranks call this."""
        self._load_state(saved)
        clocks = {name.removeprefix("clock."): array for name, array in saved.items() if name.startswith("clock.")}
        self._gossip.load(clocks)
        for name in BUFFERS_BY_ROW:
            own_part = saved[f"underway.{name}"].reshape(-1)
            getattr(self._underway, name)[: len(own_part)] = own_part

        # A checkpoint has an offer only in the row of its sender. So send each node's last offer again, once to every
        # other rank that may have to answer it.
        pair_of_edge = np.stack([self._starter_of_edge, self._rank_of_node[self._answerer_of_edge]])
        starters, receivers = np.unique(pair_of_edge, axis=1)
        offers = _Messages(starters, np.zeros(len(starters), np.bool_), self._rank_of_node[starters], receivers)
        self._exchange_between_ranks(offers.part(offers.sender != offers.receiver))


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


class _Trial(NamedTuple):
    """The planned and completed exchanges of each edge, and the largest share of the time for which a node waits."""

    ticks: Ints
    done: Ints
    waiting_share: float


@dataclass(frozen=True, eq=False)
class GossipTime:
    """Speeds and rates of live gossip on a cluster. They do not depend on the values of the models.

    Attributes:
        platform: speeds and links.
        records: int64 `[n]`, records of each node's gradient.
        unit: seconds of one unit of time.
        size: bytes of a message.
        rates: float64 `[m]`, planned exchanges of each edge per unit of time.
        seed: seed of all clocks.
        reserves_downloads: see `Hosts`. The constants of a resumed run can depend on it.
    """

    platform: Platform
    layout: Layout
    records: Ints
    unit: float
    size: int
    rates: Reals
    seed: int
    reserves_downloads: bool = False

    def gossip(self, gradients: bool = True) -> Gossip:
        """Return a new simulation of the protocol, at its start. Without `gradients`, nodes only exchange messages."""
        ends = self.layout.topology.edges
        return Gossip(
            self.platform,
            unit=self.unit,
            gradients=self.platform.seconds_of_gradients(self.records) if gradients else None,
            size=self.size,
            ends=ends,
            start=starts(self.layout, ends),
            rates=self.rates,
            seed=self.seed,
            reserves_downloads=self.reserves_downloads,
        )

    @cached_property
    def _trial(self) -> _Trial:
        """The result of a simulation in which all nodes are available and only exchange messages."""
        n = self.layout.n
        without_absences = replace(self, platform=replace(self.platform, churn=None))
        gossip = without_absences.gossip(gradients=False)
        end = max(MIN_TRIAL_TIME, TRIAL_EXCHANGES / self.rates.sum())
        waited = np.zeros(n)
        while len((events := gossip.until(end)).time):
            signs = (events.kind == ANSWER).astype(float) - (events.kind == OFFER)
            waited += np.bincount(events.node, signs * events.time, n)
        progress = gossip.progress
        waited += end * progress.closed
        return _Trial(progress.ticks, progress.done, float(waited.max() / end))

    @cached_property
    def stretched(self) -> GossipTime:
        """This gossip with a unit in which the links carry its rates. If they already do, the unit is the same."""
        hosts = replace(self, unit=1.0).gossip(gradients=False).hosts
        senders, receivers = np.concatenate([hosts.ends, hosts.ends[:, ::-1]]).T
        on_own_links = np.maximum(hosts.upload_duration[senders], hosts.download_duration[receivers])
        # The padding of a path, -1, selects the appended 0.
        between_sites = np.append(hosts.link_duration, 0.0)[hosts.path].max(axis=1, initial=0.0)
        round_trips = (hosts.latency + np.maximum(on_own_links, between_sites)).reshape(2, -1).sum(axis=0)
        # A failed exchange takes no time, but the links must also keep up between two bursts.
        rates = self.rates * (1 - hosts.loss.failure_chance_if_good)
        starters = hosts.ends[np.arange(len(rates)), hosts.starting_end]
        unit = unit_for_links(starters, rates, round_trips)
        gossip = self if unit <= self.unit else replace(self, unit=unit)
        # Nodes also wait for busy partners and shared links.
        while gossip._trial.waiting_share > OVERLOAD:
            gossip = replace(gossip, unit=gossip.unit * FURTHER_STRETCH)
        return gossip

    @cached_property
    def possible(self) -> Reals:
        """The rates of exchanges that the cluster can achieve, float64 `[m]`.

        Losses, absent nodes, and a given unit that is too short for the links reduce the planned `rates`.
        """
        # Estimate the fraction of each edge's exchanges that the trial completes. An edge with too few of them gets the
        # fraction of all edges together. Both numerators are at least 1, so that no estimate is 0.
        trial = self._trial
        individual = (trial.done + 1) / np.maximum(trial.ticks, 1)
        pooled = max(int(trial.done.sum()), 1) / max(int(trial.ticks.sum()), 1)
        fraction = np.where(trial.ticks >= MIN_EXCHANGES, individual, pooled)
        fraction = np.where(fraction > FULL_RATE_SHARE, 1.0, fraction)

        both_ends_available = availability(self.platform.churn, self.layout.n)[self.layout.topology.edges].prod(axis=1)
        return self.rates * fraction * both_ends_available

    @property
    def keeps_up(self) -> bool:
        """Whether all planned exchanges are completed, apart from those that are still running."""
        return bool((self.possible == self.rates).all())
