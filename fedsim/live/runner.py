"""Runs one rank of an asynchronous algorithm on real clocks."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.engine.events import kernel
from fedsim.engine.events.clocks import Clocks
from fedsim.engine.events.run import Events
from fedsim.engine.features.pace import Pace
from fedsim.errors import Diverged, Unsupported
from fedsim.live.gossip import CANCEL_POLL_SECONDS, Gossip, starts
from fedsim.live.mesh import Mesh
from fedsim.live.node_events import APPLY, READ, Moves, gradient_of
from fedsim.live.replay import replay
from fedsim.live.trace import Log, Trace, write
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from numpy.typing import NDArray


# Largest fraction of a rank's time that gossip may take. If it would take more, the unit of time is increased.
MAX_GOSSIP_SHARE = 0.5
# Minimal number of exchanges for a meaningful rate.
MIN_PLANNED_EXCHANGES = 200
# If a smaller fraction of the planned exchanges is completed, the unit of time is increased from then on.
MIN_ACHIEVED_SHARE = 0.9
# Largest factor by which one such increase lengthens the unit.
_MAX_STRETCH_AT_ONCE = 4.0
# Seconds that take the place of the gradients' time, which is 0 for a method without gradients.
_UNIT_SECONDS_WITHOUT_GRADIENTS = 1e-3
# Number of times that an exchange is timed. The fastest time counts, which excludes compilation.
_N_EXCHANGE_TIMINGS = 6
# Largest number of edges that the result lists, which keeps it small.
_MAX_LISTED_EDGES = 1000


def _compile_gradient_steps(trial: Moves, gradient: NDArray) -> None:
    """Read a point and apply a gradient once, so that both functions are compiled before the clocks run."""
    trial.read(row=0, t=0.0)
    trial.apply(row=0, t=0.0, gradient=gradient)


def _seconds_of_update(trial: Moves, received: NDArray) -> float:
    """Time a dummy exchange on a copy of the state, and return its seconds.

    Row 0 writes its message, and then updates itself with that message and the `received` one.
    """
    begun = time.perf_counter()
    trial.write_message(row=0, t=0.0, m=trial.message(0))
    trial.finish_exchange(row=0, t=0.0, edge=0, first=True, own=trial.message(0), theirs=received, depth=0)
    return time.perf_counter() - begun


def _check_in_scenario(name: str, numbers: NDArray[np.int32], count: int) -> None:
    """Raise Unsupported unless a trace's numbers of nodes or edges are below the scenario's `count` of them."""
    largest = int(numbers.max(initial=-1))
    if largest >= count:
        raise Unsupported(f"the trace mentions {name} {largest}, which this scenario does not have")


class LiveEvents(Events):
    """A `Runner` on real clocks: `advance` takes as long in reality as in the run.

    Between two calls of `advance`, no exchange is running and the clocks stand still, so that an observation or a
    checkpoint sees a consistent state.

    Args:
        unit: seconds of one unit of time. None: the average time that this job's ranks need for one gradient of each of
            their nodes, or longer if the measured transport could not sustain the gossip rates.
        pace: minimal seconds of a gradient, and the slowness of this rank.
    """

    def __init__(self, *arguments: Any, unit: float | None, pace: Pace, **named: Any) -> None:
        super().__init__(*arguments, **named)
        if self._table is None or self._uses_dual_gradients:
            raise Unsupported(
                "schedule.kind: live supports only algorithms with a table of coefficients "
                "(DynamicsAlgorithm) and primal gradients"
            )
        self._unit = unit or 0.0  # real seconds per unit of the run's time; measured at the start if not given
        self._is_unit_given = unit is not None
        self._pace = pace
        self.total_stretch = 1.0  # the factor by which the unit was lengthened, so that gossip can keep up
        self._lock = threading.Lock()
        self._log = Log()
        self._mesh = None  # the TCP connections to other ranks, which `start` opens
        self._n_trace_parts = 0  # the number of files of recorded events that have been written
        self._exchanges_by_edge = np.zeros(len(self._ends), np.int64)

    def start(self) -> None:
        """Set the state, connect to the neighbours' ranks, and choose the unit of time."""
        super().start()
        self._starting_side = starts(self._layout, self._ends)  # for each edge, which of its two nodes starts exchanges
        self._clocks = self._clocks_of_own_edges()
        self.moves = self._moves_on_state()  # applies gradients and exchanges to the state
        self._connect()
        self._choose_unit()

    def _clocks_of_own_edges(self) -> Clocks:
        """Return the clocks of the edges whose exchanges a node of this rank starts. The rank needs no others."""
        edges = self._own_edges()
        return Clocks(
            self._seed, self._layout.nodes, edges, self._ends, self._rates, self._row_of_node, node_clocks=False
        )

    def _moves_on_state(self) -> Moves:
        """Return the object that applies gradients and exchanges to the state, with a message buffer for each row."""
        messages = np.zeros(self._layout.rows * self._problem.dim, self.state.v.dtype)
        state, table, scratch = self._kernel_arguments()
        return Moves(state, table, scratch, messages)

    def _own_edges(self) -> NDArray[np.int64]:
        """Return the edges whose exchanges a node of this rank starts."""
        first_nodes, second_nodes = self._ends.T  # `[edges]` each
        starting_nodes = np.where(self._starting_side == 0, first_nodes, second_nodes)
        return np.flatnonzero(self._is_own_node(starting_nodes))

    def _is_own_node(self, nodes: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each of these nodes whether it belongs to this rank."""
        return self._row_of_node[nodes] >= 0  # Nodes of other ranks have negative rows.

    def _connect(self) -> None:
        """Connect to the ranks of the neighbours, if this has not happened yet, and prepare the exchanges."""
        layout = self._layout
        if self._mesh is None:
            edges = self._edges_by_peer()
            self._mesh = Mesh(layout.transport, list(edges), self._problem.dim, self.state.v.dtype)
            self._mesh.share(layout.transport, edges)  # Within a host, long messages use shared memory.
        self._gossip = Gossip(
            layout,
            row=self._row_of_node,
            ends=self._ends,
            side=self._starting_side,
            moves=self.moves,
            log=self._log,
            connections=self._mesh,
            lock=self._lock,
        )

    def _edges_by_peer(self) -> dict[int, list[int]]:
        """Return for each other rank the edges between its nodes and those of this rank."""
        layout = self._layout
        ranks_of_ends = layout.owner(layout.topology.position[self._ends])  # `[edges, 2]`
        has_own_end = (ranks_of_ends == layout.rank).any(axis=1)
        joins_two_ranks = ranks_of_ends[:, 0] != ranks_of_ends[:, 1]
        edges = np.flatnonzero(has_own_end & joins_two_ranks)
        # One of the two ranks is this one, so subtracting it from their sum leaves the other one.
        peer_of_edge = ranks_of_ends[edges].sum(axis=1) - layout.rank
        return {int(peer): edges[peer_of_edge == peer].tolist() for peer in np.unique(peer_of_edge)}

    def _choose_unit(self) -> None:
        """Measure the speed of the ranks, and set `_unit`, the real seconds of one unit of time, and `total_stretch`.

        In one unit, a rank should compute one gradient for each of its nodes. The unit is the mean time that the ranks
        need for this, or longer if gossip needs more. If the scenario gives the unit, only `total_stretch` is set.
        """
        computing_by_rank, gossiping_by_rank = self._measure_seconds_per_unit()
        needed_for_gradients = float(computing_by_rank.mean()) or _UNIT_SECONDS_WITHOUT_GRADIENTS
        # Gossip may only take a share of the unit, even on the busiest rank.
        needed_for_gossip = float(gossiping_by_rank.max()) / MAX_GOSSIP_SHARE
        if not self._is_unit_given:
            self._unit = max(needed_for_gradients, needed_for_gossip)
        # The result reports how much longer the unit is than the gradients alone would need.
        self.total_stretch = self._unit / needed_for_gradients

    def _measure_seconds_per_unit(self) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return the seconds `[ranks]` that each rank needs in a unit of time: for gradients, and for exchanges."""
        gradient_seconds = self._gradient_seconds() if self._has_gradient_events else 0.0
        exchange_seconds = self._exchange_seconds()
        first_nodes, second_nodes = self._ends.T  # `[edges]` each
        is_edge_of_this_rank = self._is_own_node(first_nodes) | self._is_own_node(second_nodes)
        exchanges_per_unit = self._rates[is_edge_of_this_rank].sum()
        # In one unit, each node (row) computes one gradient.
        own_pair = np.array([gradient_seconds * self._layout.rows, exchange_seconds * exchanges_per_unit])
        pair_by_rank = self._layout.transport.gather(own_pair)
        computing_by_rank = np.array([computing for computing, _ in pair_by_rank])
        gossiping_by_rank = np.array([gossiping for _, gossiping in pair_by_rank])
        return computing_by_rank, gossiping_by_rank

    def _gradient_seconds(self) -> float:
        """Measure the seconds of one gradient on this rank. Return at least the scenario's minimum, `pace.seconds`.

        The factor by which the scenario slows this particular rank down is not included.
        """
        gradients = self._gradients.uncounted()
        best = float("inf")
        # The fastest of three measurements counts, because the first one may include compilation.
        # The third one uses another row, if there is one.
        other_row = min(1, self._layout.rows - 1)
        for row in [0, 0, other_row]:
            started_at = time.perf_counter()
            gradient_of(gradients, row, self._x0[0].numpy().copy(), self.moves)
            best = min(best, time.perf_counter() - started_at)
        return max(best, self._pace.seconds)

    def _copy_of_moves(self) -> Moves:
        """Return moves on a copy of the state, with which a measurement cannot change the run."""
        v, last, gradients, depth = self.moves.state
        state = kernel.State(v.copy(), last.copy(), gradients.copy(), depth.copy())
        return Moves(state, self.moves.table, kernel.scratch(self.state.v), self.moves.messages.copy())

    def _exchange_seconds(self) -> float:
        """Measure the seconds of an exchange: a node's update, plus the transfer if there are several ranks.

        This also compiles the steps of a gradient, so that no compilation delays the run.
        """
        trial = self._copy_of_moves()
        zeros = np.zeros(self._problem.dim, self.state.v.dtype)
        _compile_gradient_steps(trial, zeros)
        transferred_bytes = self._bytes_on_connection(zeros)
        update_seconds, transfer_seconds = [], []
        for _ in range(_N_EXCHANGE_TIMINGS):
            update_seconds.append(_seconds_of_update(trial, received=zeros))
            transfer_seconds.append(self._seconds_of_transfer(transferred_bytes))
        if self._layout.transport.size > 1:
            return min(update_seconds) + min(transfer_seconds)
        return min(update_seconds)

    def _bytes_on_connection(self, message: NDArray) -> NDArray[np.uint8]:
        """Return the bytes with which to time the transfer of a message."""
        assert self._mesh is not None
        # Messages in shared memory need no transfer, so a single byte stands for their header.
        uses_shared_memory = bool(self._mesh.slots)
        return as_bytes(message)[:1] if uses_shared_memory else as_bytes(message)

    def _seconds_of_transfer(self, body: NDArray[np.uint8]) -> float:
        """Return the seconds in which all ranks send each other these bytes. All ranks call this."""
        transport = self._layout.transport
        transport.barrier()
        begun = time.perf_counter()
        transport.all_gather(body)
        return time.perf_counter() - begun

    @property
    def seconds_per_unit(self) -> float:  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._unit

    def advance(self, until: float) -> None:
        """Run up to the simulated time `until`. Then complete the exchanges that are still in progress.

        This thread computes gradients, while a second thread exchanges messages.

        Raises:
            Diverged: a value is not finite.
        """
        if until <= self._now:
            return
        ticks = self._clocks.until(until)  # the times at which this rank starts exchanges
        simulated_time_at_start = self._now
        transport = self._layout.transport
        transport.barrier()
        wall_time_at_start = time.perf_counter()

        def run_time() -> float:
            """Return the simulated time, in which one unit lasts `_unit` real seconds. It stops at `until`."""
            return min(simulated_time_at_start + (time.perf_counter() - wall_time_at_start) / self._unit, until)

        with ThreadPoolExecutor(max_workers=1, thread_name_prefix="fedsim gossip") as executor:
            gossip_future = executor.submit(self._gossip.serve, ticks, run_time, until, self._unit)
            try:
                self._compute_gradients(run_time, until, gossip_future)
                # The job's watchdog reads this flag to detect deadlocks.
                transport.waiting = True
                gossip_future.result()
                transport.waiting = False
            except BaseException:
                # Leaving the `with` block waits for the gossip thread, so tell it to stop.
                self._gossip.is_cancelled = True
                raise
        self._finish_interval(until)

    def _compute_gradients(self, now: Callable[[], float], until: float, gossip_thread: Future[None]) -> None:
        """Compute gradients of this rank's nodes until the time is up, or until the gossip thread has ended."""
        transport = self._layout.transport
        while (current_time := now()) < until and not gossip_thread.done():
            # The job's watchdog takes a rank for stuck unless this counter grows.
            transport.calls += 1
            if not self._has_gradient_events:
                # Without gradients, only wait. Wake up regularly to see whether gossip has failed.
                remaining_seconds = (until - current_time) * self._unit
                time.sleep(min(remaining_seconds, CANCEL_POLL_SECONDS))
                continue
            # The row with the fewest gradients comes next.
            row = int(np.argmin(self.state.gradients))
            # The gossip thread changes the state too. It can take the lock while the gradient is being computed.
            with self._lock:
                read_time = now()
                point = self.moves.read(row, read_time)
                self._log.add(int(self._layout.nodes[row]), READ, read_time)
            with self._pace.computing(1):
                gradient = gradient_of(self._gradients, row, point, self.moves)
            with self._lock:
                apply_time = now()
                self._gossip.is_finite &= self.moves.apply(row, apply_time, gradient)
                self._log.add(int(self._layout.nodes[row]), APPLY, apply_time)

    def _finish_interval(self, until: float) -> None:
        """Finish an `advance` up to the time `until`: count its exchanges, and check that all values are finite.

        If gossip has fallen behind its rates, each unit of time gets more real seconds from now on.
        """
        elapsed = until - self._now
        self._now = until
        exchanges_by_edge = self._gossip.n_exchanges_by_edge
        self._gossip.n_exchanges_by_edge = np.zeros_like(exchanges_by_edge)
        self._charge(exchanges_by_edge)

        # Add up both numbers over the ranks in one message. `is_finite` counts as 0 or 1.
        own_counts = np.array([exchanges_by_edge.sum(), self._gossip.is_finite])
        n_exchanges, n_finite_ranks = np.sum(self._layout.transport.gather(own_counts), axis=0)
        if n_finite_ranks < self._layout.size:
            raise Diverged(f"at time {until:g}, a value is not finite")
        if not self._is_unit_given:
            self._stretch_unit_if_behind(n_exchanges, n_planned=self._rates.sum() * elapsed)

    def _stretch_unit_if_behind(self, n_exchanges: float, n_planned: float) -> None:
        """If too few of the planned exchanges were completed, lengthen the unit of time so that they would fit."""
        if n_planned > MIN_PLANNED_EXCHANGES and n_exchanges < MIN_ACHIEVED_SHARE * n_planned:
            factor = min(n_planned / max(n_exchanges, 1.0), _MAX_STRETCH_AT_ONCE)
            self._unit *= factor
            self.total_stretch *= factor

    def _charge(self, exchanges_by_edge: NDArray[np.int64]) -> None:
        """Add completed exchanges to the run's costs and counts. The argument has their number for each edge."""
        # For example, the numbers [2, 0, 1] give the edges [0, 0, 2].
        edge_of_exchange = np.repeat(np.arange(len(exchanges_by_edge)), exchanges_by_edge)
        self._count_exchanges(edge_of_exchange)
        self._exchanges_by_edge = self._exchanges_by_edge + exchanges_by_edge
        self._n_events += int(exchanges_by_edge.sum())

    def write_trace(self, folder: Path) -> None:
        """Write the events since the last call into a run's folder. All ranks call this, and rank 0 writes."""
        write(folder, self._n_trace_parts, self._log.take(), self._layout)
        self._n_trace_parts += 1

    def save(self) -> dict[str, np.ndarray]:
        """Return the arrays of a checkpoint. All ranks call this. A live run adds three entries:

        - trace_parts: the number of trace files that have been written.
        - exchanges_by_edge: the completed exchanges, added up over the ranks.
        - stretch: the unit of time, divided by the time that the gradients alone would need.
        """
        return {
            **super().save(),
            "trace_parts": np.array(self._n_trace_parts),
            "exchanges_by_edge": np.sum(self._layout.transport.gather(self._exchanges_by_edge), axis=0),
            "stretch": np.array(self.total_stretch),
        }

    def load(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the state that `save` returned."""
        super().load(saved)
        # Trace files are numbered by this counter, so files from after the checkpoint will be overwritten.
        self._n_trace_parts = int(saved["trace_parts"])
        if "exchanges_by_edge" not in saved:  # Older checkpoints lack both of the following entries.
            return
        # The saved exchanges are totals over all ranks. Only rank 0 restores them, so that later sums count them once.
        if self._layout.rank == 0:
            self._exchanges_by_edge = np.array(saved["exchanges_by_edge"])
        # The run may have lengthened its unit of time so that gossip could keep up. Keep at least that factor.
        self._stretch_unit_to(float(saved["stretch"]))

    def _stretch_unit_to(self, stretch: float) -> None:
        """Lengthen the unit of time, if necessary, so that `total_stretch` is at least `stretch`.

        `total_stretch` is the factor by which the unit has been lengthened so far, so that gossip can keep up. A
        checkpoint stores this factor, and not the seconds, since a run may resume on other ranks or machines.
        """
        if self._is_unit_given:
            return  # A unit from the scenario never changes.
        if stretch > self.total_stretch:
            missing_factor = stretch / self.total_stretch
            self._unit *= missing_factor
            self.total_stretch = stretch

    def facts(self) -> dict[str, Any]:
        """Return facts for the result: the unit of time, the ranks, the trace files, and the achieved gossip rates.

        All ranks call this.
        """
        exchanges, n_shared_edges = self._exchanges_and_shared_edges_of_all_ranks()
        live = {
            "unit_seconds": self._unit,
            "stretched": self.total_stretch,  # the unit, relative to the time that the gradients alone would need
            "ranks": self._layout.size,
            "parts": self._n_trace_parts,
            "shared_edges": n_shared_edges,
            **self._achieved_rates(exchanges),
        }
        return {"player": "live", "live": live}

    def _exchanges_and_shared_edges_of_all_ranks(self) -> tuple[NDArray[np.int64], int]:
        """Return the number of exchanges over each edge, and of edges in shared memory. All ranks call this."""
        assert self._mesh is not None
        # Both counts are added up over the ranks in one message.
        own_counts = np.append(self._exchanges_by_edge, len(self._mesh.slots))
        totals = np.sum(self._layout.transport.gather(own_counts), axis=0)
        exchanges_by_edge, n_shared_ends = totals[:-1], totals[-1]
        # The ranks of both ends have counted each edge in shared memory.
        return exchanges_by_edge, int(n_shared_ends) // 2

    def _achieved_rates(self, exchanges: NDArray[np.int64]) -> dict[str, Any]:
        """Compare the completed `exchanges [m]` over each edge with the planned ones, `rate * duration`.

        - achieved: completed divided by planned exchanges, over all edges.
        - worst_edge: the smallest such ratio of an edge, but at most 1.
        - edges: `[node, node, rate, exchanges]` for the first edges with a positive rate.
        """
        edges = np.flatnonzero(self._rates > 0)
        rates = self._rates[edges]
        # The two tiny lower limits prevent a division by 0.
        duration = max(self._now, 1e-9)
        share_by_edge = exchanges[edges] / np.maximum(rates * duration, 1e-300)
        listed_edges = []
        for edge in edges[:_MAX_LISTED_EDGES]:
            first_node, second_node = map(int, self._ends[edge])
            listed_edges.append([first_node, second_node, float(self._rates[edge]), int(exchanges[edge])])
        return {
            "achieved": float(exchanges[edges].sum() / (rates.sum() * duration)),
            "worst_edge": float(share_by_edge.min(initial=1.0)),
            "edges": listed_edges,
        }

    def replay(self, trace: Trace, now: float) -> None:
        """Replay a recorded trace in this process instead of using clocks, and count its cost.

        `now` is the time of the run at the end of the trace.
        """
        _check_in_scenario("node", trace.node, count=self._layout.n)
        _check_in_scenario("edge", trace.edge, count=len(self._ends))
        # This is the function from `fedsim.live.replay`, not this method. It changes the state in `self.moves`.
        exchanges = replay(trace, moves=self.moves, gradients=self._gradients, row=self._row_of_node, ends=self._ends)
        self._now = now
        self._charge(exchanges)
