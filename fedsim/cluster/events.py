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
BY_ROW = ("gradients", "known", "records", "offers", "answers", "offered", "answered")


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
        super().__init__(*arguments, **named)
        if self._table is None or self._is_dual:
            raise Unsupported(
                "schedule.kind: cluster supports only algorithms with a table of coefficients (Dynamics) and primal "
                "gradients"
            )
        self._time = time
        self._bound = (named.get("stop") or {}).get("cluster_seconds", math.inf)

    def start(self) -> None:
        super().start()
        self._begin = self._start_seconds()
        layout = self._layout
        self._gossip = self._time.gossip(self._node_clocks)
        hosts = self._gossip.hosts
        edges = np.arange(len(hosts.start))
        # `start` says which end of each edge offers the exchanges. The other end answers.
        self._starts = hosts.ends[edges, hosts.start]
        self._others = hosts.ends[edges, 1 - hosts.start]
        self._owner = layout.owner(layout.topology.position)
        self._reserve_messages()
        self._nodes = self._arrays()

    def _reserve_messages(self) -> None:
        """Create the places of the messages under way."""
        layout = self._layout
        dim = self._problem.dim
        dtype = self.state.v.dtype
        answers_here = self._owner[self._others] == layout.rank
        starts_here = self._owner[self._starts] == layout.rank
        remote_starters = np.unique(self._starts[answers_here & ~starts_here])
        # Messages under way have a place for each of this rank's nodes, and for each remote node that offers to one.
        self._place = np.full(layout.n, -1)
        self._place[np.concatenate([layout.nodes, remote_starters])] = np.arange(layout.rows + len(remote_starters))
        self._underway = Underway.empty(layout.rows, layout.rows + len(remote_starters), dim, dtype)

    def _start_seconds(self) -> float:
        """Return the duration of the gradients, and of their averaging over a server, that the start needs."""
        needed_gradients = self._start_takes()
        nodes = np.arange(self._layout.n)
        clocks = NodeClocks(self._time.platform, self._seed)
        size = np.full(len(nodes), self._time.size)
        if needed_gradients:
            clocks.play(Step(COMPUTE, nodes, np.ones_like(nodes), self._problem.records))
        if "mean_gradient" in needed_gradients:
            clocks.play(Step(UP, nodes, NOTHING, size))
            clocks.play(Step(DOWN, nodes, NOTHING, size))
        return clocks.latest

    def _make_player(self) -> Any:
        return None  # entries are played here

    def advance(self, until: float) -> None:
        # Times are in the unit of the events, and begin after the start of the algorithm.
        end_of_budget = (self._bound - self._begin) / self._time.unit
        end = min(until, end_of_budget)
        while self._now < end and not self.spent:
            entries = self._gossip.until(end)
            if not len(entries.time):
                self._now = end
                break
            reached = float(entries.time[-1])
            if self._budget:
                _, reached = self._within_budget(self._as_batch(entries), reached)
                entries = entries.part(slice(int(np.searchsorted(entries.time, reached, side="right"))))
            self._play_entries(entries)
            self._now = max(self._now, reached)
        if end == end_of_budget and not self.spent:
            self.spent = "cluster_seconds"

    def _as_batch(self, entries: Entries) -> Batch:
        """Return the work to count: gradients that end, and exchanges that are accepted."""
        counted = entries.part((entries.kind == APPLY) | (entries.kind == ACCEPT))
        other = np.where(counted.kind == APPLY, NO_PEER, REMOTE)
        return Batch(counted.time, self._row[counted.node], other, counted.edge)

    def _play_entries(self, entries: Entries) -> None:
        """Simulate the entries of this rank's nodes, and count those up to the first one that diverges."""
        is_local = self._owner[entries.node] == self._layout.rank
        if self._layout.size == 1:
            bad = self._play_moves(self._moves(entries))
            played = entries
        else:
            # Entries that need a message of another rank belong to a later pass. Each rank plays its own, pass by pass.
            level = passes(
                entries.node, entries.kind, entries.edge, self._starts, self._others, self._owner,
                np.zeros(self._layout.n, np.int64), np.zeros(len(self._starts), np.int64),
            )  # fmt: skip
            order = np.flatnonzero(is_local)[np.argsort(level[is_local], kind="stable")]
            played = entries.part(order)
            bad = self._play_passes(entries, order, level)
        self._charge(played if bad < 0 else played.part(slice(bad + 1)))
        rows = self._row[played.node]
        self._refuse_divergence(Batch(played.time, rows, rows, played.edge), bad)

    def _moves(self, entries: Entries) -> MoveTable:
        """Return the entries as the table that compiled code plays. Entries without an edge get edge 0."""
        edge = np.maximum(entries.edge, 0)
        place = self._place[self._starts[edge]]
        is_first_end = self._ends[edge, 0] == entries.node
        return MoveTable(entries.time, entries.kind, self._row[entries.node], edge, place, is_first_end)

    def _play_moves(self, moves: MoveTable) -> int:
        """Simulate moves in order. Return the first one with a value that is not finite, or -1."""
        if self._compiled is not None:
            gradient, data = self._compiled_gradient()
            return kernel.with_gradient(play, gradient, *self._nodes, data, self._underway, moves)
        # Without a compiled gradient, the kernel stops whenever it needs one.
        place = 0
        while place < len(moves.time):
            place, is_finite = play_on(*self._nodes, self._underway, moves, place)
            if not is_finite:
                return place
            if place < len(moves.time):
                self._take_gradients()
        return -1

    def _take_gradients(self) -> None:
        """Compute all gradients whose points are known. Nodes compute them at the same time, so they form one batch."""
        rows = np.flatnonzero(~self._underway.known)
        points = self._underway.gradients.reshape(-1, self._problem.dim)
        draws = self.state.gradients[rows]
        # Gradients are counted when they are applied.
        points[rows] = self._gradients.uncounted().primal(rows, torch.from_numpy(points[rows]), draws).numpy()
        self._underway.records[rows] = self._gradients.samples(rows, draws)
        self._underway.known[rows] = True

    def _play_passes(self, entries: Entries, order: Ints, level: Ints) -> int:
        """Simulate this rank's entries, and exchange messages after each pass. Return the first bad entry, or -1.

        `level` is the pass of each entry, and `order` has the indices of this rank's entries, sorted by their passes.
        """
        messages, level_of_messages = self._messages_between_ranks(entries, level)
        moves = self._moves(entries.part(order))
        level_in_order = level[order]
        first_bad = -1
        for number in range(int(level.max(initial=0)) + 1):
            begin, end = np.searchsorted(level_in_order, [number, number + 1])
            bad_in_pass = self._play_moves(MoveTable(*(column[begin:end] for column in moves)))  # pyright: ignore
            if first_bad < 0 and bad_in_pass >= 0:
                first_bad = begin + bad_in_pass
            self._trade(messages.part(level_of_messages == number))
        return int(first_bad)

    def _messages_between_ranks(self, entries: Entries, level: Ints) -> tuple[_Messages, Ints]:
        """Return the offers and answers that travel between ranks, and the pass after which each is sent."""
        sends = np.flatnonzero((entries.kind == OFFER) | (entries.kind == ACCEPT))
        edge = entries.edge[sends]
        is_answer = entries.kind[sends] == ACCEPT
        sender = self._owner[entries.node[sends]]
        receiver = self._owner[np.where(is_answer, self._starts[edge], self._others[edge])]
        crosses_ranks = sender != receiver
        messages = _Messages(self._starts[edge], is_answer, sender, receiver)
        return messages.part(crosses_ranks), level[sends[crosses_ranks]]

    def _trade(self, messages: _Messages) -> None:
        """Send and receive this rank's part of some messages. Every rank knows all of them from the schedule."""
        rank = self._layout.rank
        sends = {}
        for peer in np.unique(messages.receiver[messages.sender == rank]).tolist():
            pieces = self._pieces_of(messages.between(rank, peer))
            sends[peer] = np.concatenate([as_bytes(array[places]) for array, places in pieces])
        # A message is its values and one int64.
        message_bytes = 8 + self._problem.dim * self._underway.offers.itemsize
        senders = np.unique(messages.sender[messages.receiver == rank]).tolist()
        incoming = {peer: messages.between(peer, rank) for peer in senders}
        receives = {
            peer: np.empty(len(of_peer.starter) * message_bytes, np.uint8) for peer, of_peer in incoming.items()
        }
        if sends or receives:
            self._layout.transport.exchange(sends, receives)
        for peer, body in receives.items():
            self._unpack(body, incoming[peer])

    def _pieces_of(self, messages: _Messages) -> list[tuple[NDArray, Ints]]:
        """Return the arrays and their rows that make up some messages, in their order within a transfer."""
        underway = self._underway
        dim = self._problem.dim
        offer_rows = self._place[messages.starter[~messages.is_answer]]
        answer_rows = self._place[messages.starter[messages.is_answer]]
        return [
            (underway.offers.reshape(-1, dim), offer_rows),
            (underway.offered, offer_rows),
            (underway.answers.reshape(-1, dim), answer_rows),
            (underway.answered, answer_rows),
        ]

    def _unpack(self, body: NDArray[np.uint8], messages: _Messages) -> None:
        """Copy the bytes of a transfer into the places of its messages."""
        for array, rows in self._pieces_of(messages):
            n_bytes = len(rows) * array[:1].nbytes
            array[rows] = body[:n_bytes].view(array.dtype).reshape(len(rows), *array.shape[1:])
            body = body[n_bytes:]

    def _charge(self, entries: Entries) -> None:
        """Count the completed exchanges and the applied gradients among these entries, with their records."""
        edges = entries.edge[entries.kind == ACCEPT]
        steps = int(np.count_nonzero(entries.kind == APPLY))
        self._count_exchanges(edges)
        self.counts.gradients += steps
        self.counts.samples += int(self._underway.spent[0])
        self._underway.spent[0] = 0
        self._events += steps + len(edges)

    def state_metrics(self) -> dict[str, float]:
        """Return the time that has passed on the cluster."""
        return {"cluster_seconds": self._begin + self._now * self._time.unit}

    def facts(self) -> dict[str, Any]:
        """Return the unit of time, and the numbers of planned and completed exchanges."""
        return {"player": "cluster", "gossip": {"unit_seconds": self._time.unit, **exchanges(self._gossip)}}

    @property
    def row_names(self) -> frozenset[str]:
        return frozenset([*self.final(), *self.state._fields, *(f"underway.{name}" for name in BY_ROW)])

    def save(self) -> dict[str, np.ndarray]:
        """Return the state, unfinished gradients and exchanges, and all clocks. All ranks call this."""
        underway = {name: getattr(self._underway, name) for name in BY_ROW}
        underway |= {name: underway[name].reshape(-1, self._problem.dim) for name in ("gradients", "offers", "answers")}
        return {
            **self._saved_state(),
            **{f"underway.{name}": np.array(array[: self._layout.rows]) for name, array in underway.items()},
            **{f"clock.{name}": np.array(array) for name, array in self._gossip.save().items()},
        }

    def load(self, saved: dict[str, np.ndarray]) -> None:
        self._load_state(saved)
        clocks = {name.removeprefix("clock."): array for name, array in saved.items() if name.startswith("clock.")}
        self._gossip.load(clocks)
        for name in BY_ROW:
            array = saved[f"underway.{name}"].reshape(-1)
            getattr(self._underway, name)[: len(array)] = array
        self._resend_offers()

    def _resend_offers(self) -> None:
        """Send each node's last offer again to every other rank that may have to answer it."""
        starter, receiver = np.unique(np.stack([self._starts, self._owner[self._others]]), axis=1)
        sender = self._owner[starter]
        offers = _Messages(starter, is_answer=np.zeros(len(starter), np.bool_), sender=sender, receiver=receiver)
        self._trade(offers.part(sender != receiver))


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
        """Return a new simulation of the protocol, at its start."""
        ends = self.layout.topology.edges
        if gradients:
            seconds = self.platform.gradients(self.records)
        else:
            seconds = None
        side = starts(self.layout, ends)
        return Gossip(self.platform, self.unit, seconds, self.size, ends, side, self.rates, self.seed)

    @cached_property
    def tried(self) -> Gossip:
        """Result of a trial in which all nodes are available and exchange messages for a while."""
        everybody = replace(self, platform=replace(self.platform, churn=None))
        gossip = everybody.gossip(gradients=False)
        end = max(LONG, TRIED / self.rates.sum())
        while len(gossip.until(end).time):
            pass
        return gossip

    @cached_property
    def possible(self) -> Reals:
        """float64 `[m]`, planned rates times the fraction that links and absences allow."""
        ticks = self.tried.progress.ticks
        done = self.tried.progress.done
        mean_fraction = max(int(done.sum()), 1) / max(int(ticks.sum()), 1)
        # An edge with few ticks gets the mean fraction of all edges.
        fraction = np.where(ticks >= OFTEN, (done + 1) / np.maximum(ticks, 1), mean_fraction)
        both_available = availability(self.platform.churn, self.layout.n)[self.layout.topology.edges].prod(axis=1)
        # A fraction above `KEPT` counts as the full rate.
        return self.rates * np.where(fraction > KEPT, 1.0, fraction) * both_available

    @property
    def keeps_up(self) -> bool:
        """Whether all planned exchanges are completed, apart from those that are still running."""
        return bool((self.possible == self.rates).all())


# Exchanges in the trial that determines the possible rates.
TRIED = 200_000
# Minimal duration of the trial in units of time. It takes a while until the first exchanges are completed.
LONG = 50.0
# An edge needs this number of exchanges for a meaningful rate.
OFTEN = 20
# If a larger fraction of the planned exchanges is completed, the others are assumed to be still running.
KEPT = 0.95


def exchanges(gossip: Gossip) -> dict[str, Any]:
    """Return the numbers of planned and completed exchanges, and the completed fraction of the worst edge."""
    ticks = gossip.progress.ticks
    done = gossip.progress.done
    often = ticks >= OFTEN
    worst = float((done[often] / ticks[often]).min(initial=1.0))
    return {"wanted": int(ticks.sum()), "made": int(done.sum()), "worst_edge": worst}
