"""Runs an asynchronous algorithm on Poisson clocks or from a recorded trace, with the fastest suitable player."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from inspect import signature
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import DynamicsAlgorithm, EventAlgorithm
from fedsim.api.rows import repeated, separate
from fedsim.columns import COUNTS, Counts
from fedsim.engine import sampling
from fedsim.engine.events import kernel, plain
from fedsim.engine.events.clocks import NO_PEER, REMOTE, Batch, Clocks
from fedsim.engine.events.cross_rank import CrossRankExchanges, NonFiniteEvent, earliest_of_all_ranks
from fedsim.engine.events.flow import Flow
from fedsim.engine.events.gradients import RowGradients
from fedsim.engine.events.plain_first import plain_first
from fedsim.engine.events.waves import PASS_WITH_GRADIENT, Compiled, Waves
from fedsim.engine.features.budget import BUDGET_NAMES, Budget
from fedsim.engine.features.buffers import BUFFERS_FIELD
from fedsim.engine.runner import Runner
from fedsim.engine.states import refuse_missing_model
from fedsim.engine.sums import total
from fedsim.errors import Diverged, InputError
from fedsim.parallel.collectives import reduce_counts

if TYPE_CHECKING:
    from fedsim.api.algorithm import Sampling, Setting
    from fedsim.api.dynamics import Dynamics
    from fedsim.api.problem import Problem
    from fedsim.parallel.layout import Layout

PlayerName = Literal["auto", "plain", "kernel", "waves"]
Reals = NDArray[np.float64]
Ints = NDArray[np.int64]

START_CHUNK_BYTES = 1 << 26  # bytes of the state that are set to their initial values together
START_GRADIENTS = ("gradient", "mean_gradient")  # gradients that `start` may request after x0


class Events(Runner):
    """A `Runner` of events; see `fedsim.engine.runner`. The unit of time is one gradient per node.

    All players give the same results, identical bit for bit. If the problem has compiled gradients, `kernel` is used,
    and otherwise `waves`, which computes gradients in batches. `plain` handles one event at a time. It is the reference
    for the others, and supports every `EventAlgorithm`. On several ranks, `waves` calls compiled gradients immediately,
    and `plain` also works in passes. With `auto`, the first run on a machine starts with `plain` instead of waiting for
    the compilation of `kernel` (see `plain_first.py`).

    Args:
        algorithm: the resolved algorithm.
        setting: the setting for which it was resolved.
        rates: float64 `[m]`, exchanges per unit of time on each edge.
        x0: `[rows, dim]`, initial models.
        sampling: how a node samples the records of a gradient; None: it uses all of them.
        output: `flowed` (models at the time `now`) or `lazy` (models at each node's last event, as in the plots of some
            papers).
        stop: upper bounds of counts.
        node_rates: float64 `[n]`, gradients of each node per unit of time; default 1.

    Attributes:
        reached_limit: the count whose bound ended the run. No further events are run.

    Raises:
        InputError: the chosen player does not support this run, or a batch needs more records than a node has.
    """

    def __init__(
        self,
        algorithm: DynamicsAlgorithm | EventAlgorithm,
        setting: Setting,
        problem: Problem,
        layout: Layout,
        rates: Reals,
        x0: torch.Tensor,
        seed: int,
        sampling: Sampling | None = None,
        output: Literal["flowed", "lazy"] = "flowed",
        player: PlayerName = "auto",
        stop: Mapping[str, float] | None = None,
        node_rates: Reals | None = None,
    ) -> None:
        """Prepare a run. Per unit of time, edges exchange at `rates`, and nodes compute gradients at `node_rates`.

        With `output="flowed"`, models are evolved to the current time. With `"lazy"`, they stay as at their last event.
        `player` names the implementation that runs the events. All of them give the same results.
        """
        self._node_rates = node_rates
        self._n_sent_coordinates = problem.dim - problem.local_dim  # all but the personal layers
        self.counts = Counts()
        self.reached_limit: str | None = None
        self._budget = Budget(stop or {}, layout)
        self._algorithm = algorithm
        self._problem = problem
        self._layout = layout
        self._x0 = x0
        self._seed = seed
        self._sampling = sampling
        self._output = output
        self._ends = setting.edges  # the two nodes of each edge
        self._rates = np.asarray(rates, dtype=np.float64)
        self._traffic = np.zeros(len(self._ends))  # the bytes sent over each edge
        self._read_algorithm(algorithm, setting, n_edges=len(rates))
        self._row_of_node = np.full(layout.n, REMOTE, np.int64)  # Nodes on other ranks keep the marker `REMOTE`.
        self._row_of_node[layout.nodes] = np.arange(layout.rows)
        self._prepare_gradients()
        self._choose_player(player)

    def _read_algorithm(self, algorithm: DynamicsAlgorithm | EventAlgorithm, setting: Setting, n_edges: int) -> None:
        """Check the algorithm, and record its table of coefficients and the kinds of events that it needs."""
        # An `EventAlgorithm` consists of functions instead of coefficients, so its table is None.
        self._table = _checked_table(algorithm, setting, n_edges=n_edges)
        # Only a table can ask to exchange dual gradients, or switch off the clocks that trigger the nodes' gradients.
        self._uses_dual_gradients = self._table is not None and self._table.dual
        self._has_gradient_events = self._table is None or self._table.node_clocks
        if isinstance(algorithm, EventAlgorithm):
            refuse_missing_model(algorithm.variables, algorithm)

    def _choose_player(self, wanted: PlayerName) -> None:
        """Choose the player: the implementation that runs the events.

        `auto` takes the fastest one that supports the algorithm and the problem. Nothing is timed, so the choice is the
        same on every machine and for any number of ranks.
        """
        # With `auto`, a run may begin in plain Python instead of waiting for the compiler.
        self._may_start_uncompiled = wanted == "auto"
        self.player: PlayerName = self._fastest_player() if wanted == "auto" else wanted
        self._refuse_unsuitable_player()

    def _prepare_gradients(self) -> None:
        """Check the sampling of minibatches, and set up the gradients of this rank's nodes, compiled if possible."""
        sampling.check(self._sampling, self._problem)
        nodes = self._layout.nodes
        can_compile = not self._uses_dual_gradients and self._problem.dtype == torch.float64
        self._compiled = self._problem.compiled(nodes) if can_compile else None
        self._gradients = RowGradients(self._problem, nodes, self._sampling, self._seed, self.counts, self._compiled)

    def _fastest_player(self) -> PlayerName:
        """Return the fastest player (implementation of the events) that supports the algorithm and the problem."""
        # An algorithm is either a table of coefficients or a set of Python functions. Only "plain" can run the latter.
        if self._table is None:
            return "plain"
        has_compiled_gradient = self._compiled is not None
        return "kernel" if has_compiled_gradient else "waves"

    def _refuse_unsuitable_player(self) -> None:
        """Raise InputError if the chosen player does not support the algorithm or the problem."""
        if self._table is None and self.player != "plain":
            raise InputError(f"engine.player: {self.player} only supports tables of coefficients (Dynamics). Use plain")
        if self.player == "kernel" and self._compiled is None:
            without_compiled_gradient = f"problem {self._problem.kind!r}, which has no compiled gradient"
            obstacle = "dual gradients" if self._uses_dual_gradients else without_compiled_gradient
            raise InputError(f"engine.player: kernel does not support {obstacle}. Use waves or auto")

    @cached_property
    def _flow(self) -> Flow:
        assert self._table is not None
        return Flow.of(self._table.flow)

    @property
    def now(self) -> float:
        """Current virtual time."""
        return self._now

    @property
    def events(self) -> int:
        """Number of events that this rank has run. An exchange counts on the rank of its first end."""
        return self._n_events

    @property
    def row_names(self) -> frozenset[str]:
        """Names of the arrays of `final` and `save` that have one row per node. The last two are the nodes' clocks."""
        return frozenset([*self.final(), *self.state._fields, "node_next", "node_count"])

    def start(self) -> None:
        """Set the clocks and the nodes' variables to their values at time 0.

        Some algorithms start from the gradients at the initial models, or from their mean over all nodes. The
        computation and the communication for these count as costs of the run.
        """
        rows = self._layout.rows
        self._clocks = self.clocks()
        self._now = 0.0
        self._n_events = 0
        variables = self._start_values()
        # A node's depth is its longest chain of exchanges. So far there are only those for the mean gradient, if any.
        depth = np.full(rows, self.counts.exchanges, np.int64)
        last_event_times = np.zeros(rows)
        gradient_counts = np.zeros(rows, np.int64)
        self.state = kernel.State(v=variables, last=last_event_times, gradients=gradient_counts, depth=depth)
        # Only the first initial model is needed from now on, so the memory of the others can be freed.
        self._x0 = self._x0[:1].clone()
        self._player = self._make_player()
        self._budget.refuse_start(self.counts)
        self.reached_limit = self._budget.first_reached(self.counts)

    def clocks(self) -> Clocks:
        """Return the clocks of this rank's nodes and edges, at time 0."""
        is_end_here = self._row_of_node[self._ends] >= 0  # `[edges, 2]`. Nodes on other ranks have negative rows.
        return Clocks(
            seed=self._seed,
            nodes=self._layout.nodes,
            edges=np.flatnonzero(is_end_here.any(axis=1)),
            ends=self._ends,
            rates=self._rates,
            row=self._row_of_node,
            node_clocks=self._has_gradient_events,
            node_rates=self._node_rates,
        )

    def _start_values(self) -> NDArray:
        """Return the variables of this rank's nodes at time 0, `[rows, variables, dim]`.

        The algorithm is either a table of coefficients or a set of functions. Both start from the initial models x0,
        and may also require the gradients at x0, or their mean over all nodes.
        """
        x0 = self._x0
        required_names = self._start_gradient_names()
        gradient, mean = self._compute_start_gradients(required_names)
        if self._table is not None:
            return _start_of_table(self._table, x0, gradient, mean)
        # The algorithm consists of functions, and its `start` takes the required inputs as keywords.
        assert isinstance(self._algorithm, EventAlgorithm)
        by_name = {"gradient": gradient, "mean_gradient": mean}
        return _call_start(self._algorithm, separate(x0), {name: by_name[name] for name in required_names})

    def _compute_start_gradients(self, required_names: list[str]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the gradients at the initial models and their mean over all nodes, and count their costs.

        Only what `required_names` needs is computed. A row of zeros replaces the rest.
        """
        x0 = self._x0
        zeros = x0.new_zeros((1, x0.shape[1]))
        if not required_names:
            return zeros, zeros
        # x0 may be one row that is broadcast to all nodes. `separate` gives each node's row its own memory.
        gradient = self._gradients.exact(np.arange(len(x0)), separate(x0))
        mean = self._communicate_mean(gradient) if "mean_gradient" in required_names else zeros
        return gradient, mean

    def _start_gradient_names(self) -> list[str]:
        """Return the names of what the initial state needs besides x0: "gradient", "mean_gradient", both or neither.

        Only these are computed and counted.
        """
        if self._table is not None:
            # `start [k, 3]` has each variable's weights for x0, for its gradient, and for the mean gradient.
            _, gradient_weights, mean_weights = self._table.start.T
            weights_by_name = {"gradient": gradient_weights, "mean_gradient": mean_weights}
            return [name for name, weights in weights_by_name.items() if weights.any()]
        assert isinstance(self._algorithm, EventAlgorithm)
        return start_gradient_names(self._algorithm)

    def _communicate_mean(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return the mean of the gradients of all nodes, `[1, dim]`, and count the communication for it.

        If models have personal layers, the result is `[rows, dim]`: each row has its own gradient in those last
        columns.
        """
        n_rows = self._layout.rows
        # Each node uploads its gradient, and downloads a mean of the same size. These are two exchanges.
        bytes_each_way = gradient[:, : self._n_sent_coordinates].nbytes
        self.counts.charge_sum(up=n_rows, down=n_rows, bytes_up=bytes_each_way, bytes_down=bytes_each_way)
        self.counts.exchanges += 2

        mean = (total(gradient, self._layout) / self._layout.n)[None]
        if self._n_sent_coordinates == self._problem.dim:
            return mean

        shared_columns = mean[:, : self._n_sent_coordinates].expand(n_rows, -1)
        personal_columns = gradient[:, self._n_sent_coordinates :]
        return torch.cat([shared_columns, personal_columns], dim=1)

    def _make_player(self) -> Callable[[Batch], int]:
        """Return a function that runs a batch and returns the first event with a non-finite value (-1: none).

        `self.player` names its implementation: "kernel" is fully compiled, "waves" computes gradients in batches, and
        "plain" is simple Python.
        """
        if self._layout.size > 1:
            return self._cross_rank_player()
        if self.player == "kernel" and self._may_start_uncompiled:
            return plain_first(PASS_WITH_GRADIENT, plain=self._make_plain_player, compiled=lambda: self._waves().play)
        if self.player in ("kernel", "waves"):
            return self._waves().play
        return self._make_plain_player()

    def _cross_rank_player(self) -> Callable[[Batch], int]:
        """Return a function that runs this rank's events of a batch, and exchanges messages with the other ranks.

        It returns the index of the first event with a non-finite value, or -1.
        """
        if self.player in ("kernel", "waves"):
            executor = self._waves()
        else:
            rules, gradients, state = self._plain_arguments()
            executor = plain.PlainExecutor(rules, gradients, state)
        ends_of_edges = self._ends
        return CrossRankExchanges(executor, self._layout, ends_of_edges, self._problem.dim, self.state.v.dtype).play

    def _make_plain_player(self) -> Callable[[Batch], int]:
        return partial(plain.play, *self._plain_arguments())

    def _plain_arguments(self) -> tuple[plain.Rules, RowGradients, kernel.State]:
        """Return what the simple Python event loop needs: the update rules, the source of gradients, and the state.

        The rules come from the algorithm's table of coefficients. An algorithm without a table defines them as
        functions.
        """
        if self._table is None:
            assert isinstance(self._algorithm, EventAlgorithm)
            return plain.FunctionRules(self._algorithm, self._n_sent_coordinates), self._gradients, self.state
        rules = plain.TableRules(self._table, self._flow, self._gradients, self._n_sent_coordinates)
        return rules, self._gradients, self.state

    def _kernel_arguments(self) -> kernel.Nodes:
        """Bundle what compiled code needs: the nodes' state as flat arrays, the coefficients, and new working memory.

        The coefficients include `self._flow`, which evolves a node's variables between its events.
        """
        assert self._table is not None
        coefficient_arrays = kernel.table(self._table, self._flow, self._n_sent_coordinates)
        flat_variables = self.state.v.reshape(-1)
        return kernel.Nodes(self.state._replace(v=flat_variables), coefficient_arrays, kernel.scratch(self.state.v))

    def _waves(self) -> Waves:
        """Return an object that runs events in waves: each wave runs all events whose nodes are not waiting.

        Two players need waves, for different reasons:

            "waves"     Nodes wait for their gradients, which torch computes together after each wave.
            "kernel"    Gradients are compiled and need no waiting. But on several ranks, nodes wait for messages.

        With "waves" on several ranks, nodes wait for both.
        """
        compiled_gradient = self._compiled_gradient() if self.player == "kernel" else None
        has_other_ranks = self._layout.size > 1
        return Waves(
            self._kernel_arguments(),
            self._uses_dual_gradients,
            self._gradients,
            self.counts,
            compiled_gradient=compiled_gradient,
            has_other_ranks=has_other_ranks,
        )

    def _compiled_gradient(self) -> Compiled:
        """Return the problem's compiled gradient function, with the data and the working memory that it needs."""
        assert self._compiled is not None
        data = kernel.data(self._compiled, self._problem.records, self._layout.nodes, self._sampling, self._seed)
        return Compiled(self._compiled.gradient, data)

    def advance(self, until: float) -> None:
        """Run all events up to the time `until`.

        Raises:
            Diverged: a value is not finite. The message contains the event, time and node.
        """
        while self._now < until and not self.reached_limit:
            end = min(self._now + self._clocks.window, until)
            batch = self._clocks.until(end)
            if self._budget:
                batch, end = self._within_budget(batch, end)
            self._play(batch)
            self._now = end

    def _within_budget(self, batch: Batch, end: float) -> tuple[Batch, float]:
        """Return the events that the budget allows, and the time at which they end.

        If the budget ends within this batch, its name is stored in `self.reached_limit`, which stops the run.
        """
        counted = batch.counted_here()  # An exchange between two ranks is paid for by only one of them.
        # Exact costs are only computed if their upper bound comes near the budget.
        if not self._budget.could_be_reached(self.counts, self._upper_bound_of_costs(counted)):
            return batch, end
        costs = self._costs(counted, samples_of=self._exact_samples)
        end_of_budget = self._budget.last_allowed(self.counts, counted.time, costs)
        if end_of_budget is None:  # The budget allows all events.
            return batch, end
        last_time, name_of_budget = end_of_budget
        self.reached_limit = name_of_budget
        n_allowed = int(np.searchsorted(batch.time, last_time, side="right"))
        # `last_time` is -inf if the budget was already used up, but the time must not go back.
        return batch.part(0, n_allowed), max(last_time, self._now)

    def _upper_bound_of_costs(self, events: Batch) -> dict[str, int]:
        """Return an upper bound of the total costs of these events, by name of the count."""
        costs = self._costs(events, samples_of=self._gradients.most_samples)
        return {name: int(amounts.sum()) for name, amounts in costs.items()}

    def _costs(self, events: Batch, samples_of: Callable[[Ints], Ints]) -> dict[str, Any]:
        """Return the cost of each event, as an array `[events]` for each count that can have a budget.

        `samples_of(rows)` returns the number of records in a gradient of each of these rows. It is only called if
        samples have a budget. Otherwise their costs stay 0.
        """
        is_gradient = events.second_row == NO_PEER
        is_exchange = ~is_gradient
        message_bytes = self._n_sent_coordinates * self.state.v.itemsize
        dual_gradients_per_exchange = 2 if self._uses_dual_gradients else 0
        costs = {name: np.zeros(len(events.time), np.int64) for name in BUDGET_NAMES}
        costs["gradients"] = is_gradient.astype(np.int64)
        costs["dual_gradients"] = dual_gradients_per_exchange * is_exchange
        costs["communications"] = is_exchange.astype(np.int64)
        costs["messages"] = 2 * is_exchange
        costs["bytes"] = 2 * message_bytes * is_exchange
        if "samples" in self._budget.bounds:
            costs["samples"][is_gradient] = samples_of(events.first_row[is_gradient])
        return costs

    def _exact_samples(self, rows: Ints) -> Ints:
        """Return the number of records of each of the next gradients, given their rows in the order of events."""
        return self._gradients.samples(rows, self._earlier_gradients(rows))

    def _earlier_gradients(self, rows: Ints) -> Ints:
        """Return, for each of the coming gradient events, the number of gradients that its node has computed before.

        `rows` has the node of each event, in the order of time. A node may occur several times.
        """
        n_earlier = np.empty(len(rows), np.int64)
        for row in np.unique(rows):
            events_of_node = np.flatnonzero(rows == row)
            n_so_far = self.state.gradients[row]
            n_earlier[events_of_node] = n_so_far + np.arange(len(events_of_node))
        return n_earlier

    def play(self, kind: Ints, a: Ints, b: Ints, time: Reals) -> None:
        """Run a recorded trace, with one entry per event, ordered by time. The clocks continue after it.

        Args:
            kind: 0: a gradient of node `a` (`b` is ignored), 1: an exchange between nodes `a` and `b`.
            a, b: node numbers.
            time: ascending times, from `now` on.

        Raises:
            InputError: two nodes of an exchange have no edge, or a time is earlier than the one before.
            Diverged: as in `advance`.
        """
        times = np.asarray(time, dtype=np.float64)
        goes_back = np.diff(times, prepend=self._now) < 0.0
        if goes_back.any():
            place = int(np.argmax(goes_back))
            raise InputError(f"trace: event {place} at time {times[place]:g} is earlier than the one before. Sort them")
        self._play(self._batch_of_trace(np.asarray(kind), np.asarray(a), np.asarray(b), times))
        if len(times):
            self._now = float(times[-1])
        # The ticks of the clocks during the trace are discarded.
        self._clocks.until(self._now)

    def _batch_of_trace(self, kind: Ints, a: Ints, b: Ints, time: Reals) -> Batch:
        """Return the events of a trace that involve a node of this rank, with row numbers and edge numbers.

        An event of `kind` 0 is a gradient of node `a`. One of `kind` 1 is an exchange between the nodes `a` and `b`.
        """
        is_exchange = kind == 1
        edge = self._edges_of_trace(is_exchange, a, b)
        first_row = self._row_of_node[a]
        second_row = np.where(is_exchange, self._row_of_node[b], NO_PEER)
        is_here = (first_row >= 0) | (second_row >= 0)  # Nodes on other ranks have negative rows, as does `NO_PEER`.
        return Batch(time[is_here], first_row[is_here], second_row[is_here], edge[is_here])

    def _edges_of_trace(self, is_exchange: NDArray[np.bool_], a: Ints, b: Ints) -> Ints:
        """Return the edge between the nodes a and b of each exchange, and -1 for other events."""
        edge_between = {(int(u), int(v)): edge for edge, (u, v) in enumerate(self._ends)}
        edges = np.full(len(is_exchange), -1, np.int64)
        for event in np.flatnonzero(is_exchange):
            low, high = sorted((int(a[event]), int(b[event])))
            if (low, high) not in edge_between:
                raise InputError(f"trace: event {event} is an exchange between {low} and {high}, which have no edge")
            edges[event] = edge_between[low, high]
        return edges

    def _play(self, batch: Batch) -> None:
        """Run a batch and count its exchanges, up to the first event with a non-finite value, which raises Diverged."""
        first_non_finite = self._player(batch)
        played = slice(None) if first_non_finite < 0 else slice(first_non_finite + 1)
        first_ends = batch.first_row[played]
        second_ends = batch.second_row[played]
        # Two ranks may share an exchange. To count it once, a rank only counts events whose first node it holds.
        is_counted = first_ends != REMOTE
        is_exchange = second_ends != NO_PEER
        self._count_exchanges(batch.edge[played][is_counted & is_exchange])
        self._refuse_divergence(batch, first_non_finite)
        self._n_events += int(np.count_nonzero(is_counted))

    def _count_exchanges(self, edges: Ints) -> None:
        """Count one communication, which is a message in each direction, for each entry of `edges`."""
        counts = self.counts
        message_bytes = self._n_sent_coordinates * self.state.v.itemsize
        np.add.at(self._traffic, edges, 2.0 * message_bytes)
        counts.communications += len(edges)
        counts.messages += 2 * len(edges)
        counts.bytes += 2 * len(edges) * message_bytes
        # `counts.exchanges` is the length of the critical path: the longest chain of communications, since the start of
        # the run, that had to wait for each other. `state.depth` has the longest such chain that ends at each node.
        counts.exchanges = int(self.state.depth.max())

    def _refuse_divergence(self, batch: Batch, first_non_finite: int) -> None:
        """Raise Diverged, on every rank, if an event of any rank has produced a value that is not finite.

        `first_non_finite` is the index of this rank's first such event in the batch, or -1 if there is none.
        """
        event = self._non_finite_event(batch, first_non_finite)
        if self._layout.size > 1:
            event = self._earliest_on_any_rank(event, batch)
        has_diverged = event.time < math.inf  # If all values are finite, `event` is a placeholder at an infinite time.
        if has_diverged:
            label = self._layout.topology.label(event.node)
            raise Diverged(f"event {event.number} at time {event.time:g}, node {label!r}: a value is not finite")

    def _earliest_on_any_rank(self, own_event: NonFiniteEvent, batch: Batch) -> NonFiniteEvent:
        """Return the earliest of the non-finite events that the ranks pass as `own_event`. All ranks must call this.

        A rank without such an event passes a placeholder at an infinite time. The result gets its number in the whole
        run. For this, every rank counts its own earlier events.
        """

        def n_own_events_before(moment: float) -> int:
            return self._n_events + _n_events_before(batch, moment)  # in earlier batches, and in this one

        return earliest_of_all_ranks(own_event.time, own_event.node, n_own_events_before, self._layout)

    def _non_finite_event(self, batch: Batch, index: int) -> NonFiniteEvent:
        """Describe the event at `index` in the batch. The index -1 means none, and gives an infinite time."""
        if index < 0:
            return NonFiniteEvent(time=math.inf, node=-1, number=-1)
        ends = batch.first_row[index], batch.second_row[index]
        # If both ends are on this rank, the one in the higher row is reported.
        own_row = max(end for end in ends if end not in (REMOTE, NO_PEER))
        node = int(self._layout.nodes[own_row])
        return NonFiniteEvent(time=float(batch.time[index]), node=node, number=self._n_events + index)

    def traffic(self) -> NDArray[np.float64]:
        return self._traffic

    def outputs(self) -> torch.Tensor:
        """Return the models of this rank's nodes, `[rows, dim + buffers]`, without counting or changing anything.

        A row has the parameters, followed by any buffers such as running statistics. Rows are in the order of the
        state.
        """
        x = self._model_parameters()
        if not self._problem.buffers:
            return x
        return torch.cat([x, self._gradients.buffers], dim=1)

    def _model_parameters(self) -> torch.Tensor:
        """Return the parameters of every node's model, `[rows, dim]`.

        Variables keep evolving between events. The mode "flowed" includes this change up to the present. The mode
        "lazy" takes each node as its last event left it.
        """
        evolve_until = self._now if self._output == "flowed" else None
        if self._table is None:  # The algorithm is defined by functions, not by a table of coefficients.
            return self._models_of_event_algorithm(evolve_until)
        return self._models_of_table(self._table, evolve_until)

    def _models_of_table(self, table: Dynamics, now: float | None) -> torch.Tensor:
        """Return the nodes' models at the time `now`, or as at each node's last event if `now` is None.

        A model is a sum of the node's variables (such as parameters and momentum) with the weights `table.output`.
        """
        x = torch.from_numpy(self._sums_of_variables(table.output, now)).to(self._x0.dtype)
        # A dual method works with dual variables, which the dual gradient converts to models.
        return self._problem.dual_gradient(x, self._layout.nodes) if table.dual else x

    def _sums_of_variables(self, weights: Reals, now: float | None) -> Reals:
        """Return the weighted sum of each node's variables at the time `now`, or at its last event if `now` is None."""
        if now is not None:
            return kernel.outputs(self.state, self._flow, weights=weights, now=now)
        # `kernel.outputs` evolves each node from its last event to `now`. With both times at 0, nothing evolves.
        state_at_time_zero = self.state._replace(last=np.zeros_like(self.state.last))
        return kernel.outputs(state_at_time_zero, self._flow, weights=weights, now=0.0)

    def state_metrics(self) -> dict[str, float]:
        """Return no columns, because asynchronous algorithms do not define any."""
        return {}

    def facts(self) -> dict[str, Any]:
        """Return the name of the player."""
        return {"player": self.player}

    def _models_of_event_algorithm(self, now: float | None) -> torch.Tensor:
        """Return the models of an `EventAlgorithm`, evolved to the time `now`, or as at their last event if it is None.

        Parameters such as step sizes may follow a schedule in a node's number of gradients. So nodes are grouped by
        that number, and each group uses its own values.
        """
        algorithm = self._algorithm
        assert isinstance(algorithm, EventAlgorithm)
        has_schedule = algorithm._changing  # Without a schedule, all nodes form a single group.
        gradient_counts = self.state.gradients if has_schedule else np.zeros_like(self.state.gradients)
        models_by_group = [
            self._models_of_group(algorithm, count, is_in_group=gradient_counts == count, now=now)
            for count in np.unique(gradient_counts).tolist()
        ]
        # The models are in the order of their groups. The inverse permutation restores the order of the rows.
        row_of_model = np.argsort(gradient_counts, kind="stable")
        model_of_row = np.argsort(row_of_model)
        return torch.cat(models_by_group)[torch.from_numpy(model_of_row)]

    def _models_of_group(
        self, algorithm: EventAlgorithm, n_gradients: int, is_in_group: NDArray[np.bool_], now: float | None
    ) -> torch.Tensor:
        """Return the models of the rows in the mask `is_in_group`, which use the hyperparameters after `n_gradients`.

        A schedule may change hyperparameters, such as the step size, with each gradient of a node. The models are
        evolved to the time `now`. If it is None, they stay as at their last event.
        """
        scheduled_algorithm = algorithm.in_round(n_gradients)  # Schedules treat each gradient of a node as one round.
        variables = plain.rows_by_name(algorithm.variables, self.state.v[is_in_group])
        if now is not None:
            time_since_last_event = torch.from_numpy(now - self.state.last[is_in_group])
            variables = scheduled_algorithm.flow(variables, time_since_last_event[:, None])
        return scheduled_algorithm.local_model(variables)

    def save(self) -> dict[str, np.ndarray]:
        """Return state, clocks and counts of all ranks, to resume the run. All ranks call this."""
        return {**self._saved_state(), **self._gather_edge_clocks(self._clocks.save())}

    def _saved_state(self) -> dict[str, np.ndarray]:
        """Return the arrays for a checkpoint, except for the clocks. All ranks must call this together.

        They are the models' buffers (such as running statistics), the algorithm's state, the time, and the totals of
        all ranks.
        """
        counts = reduce_counts({"events": self._n_events, **self.counts.as_dict()}, self._layout)
        return {
            **self._model_buffers(),
            **{name: np.array(array) for name, array in self.state._asdict().items()},
            "now": np.array(self._now),
            "numbers": np.array([*counts.values()], dtype=np.int64),  # the events, then the costs in `COUNTS` order
        }

    def _gather_edge_clocks(self, saved: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Complete the result of `Clocks.save` with the clocks of other ranks' edges, in place, and return it.

        Every rank contributes the edges whose first node it holds. All ranks must call this together.
        """
        own_edges = self._own_edges()
        gather = self._layout.transport.gather
        edges_of_all_ranks = np.concatenate(gather(own_edges))
        for name in ("edge_next", "edge_count"):
            saved[name][edges_of_all_ranks] = np.concatenate(gather(saved[name][own_edges]))
        return saved

    def _own_edges(self) -> Ints:
        """Return the edges whose clocks this rank saves: those whose first end it holds."""
        return np.flatnonzero(self._row_of_node[self._ends[:, 0]] >= 0)

    def load(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the state that `save` returned, for the same scenario, after `start`."""
        self._load_state(saved)
        self._clocks.load(saved)

    def _load_state(self, saved: dict[str, np.ndarray]) -> None:
        """Restore the nodes' state, the models' buffers, the time and the counts from a checkpoint."""
        for name, array in self.state._asdict().items():
            array[:] = saved[name]
        if BUFFERS_FIELD in saved:
            self._gradients.buffers = torch.from_numpy(np.array(saved[BUFFERS_FIELD]))
        self._now = float(saved["now"])
        # "numbers" has the number of events, and then the costs in the order of `COUNTS`. These are totals of all
        # ranks, so rank 0 takes them and the others start at 0.
        numbers = saved["numbers"] if self._layout.rank == 0 else np.zeros_like(saved["numbers"])
        n_events, *counts = numbers.tolist()
        self._n_events = int(n_events)
        # Older checkpoints contain fewer counts.
        self.counts.restore(dict(zip(COUNTS, counts, strict=False)))

    def final(self) -> dict[str, np.ndarray]:
        """Return each node's variables and model buffers, the time of its last event, and its number of gradients."""
        variables = {name: self.state.v[:, index] for index, name in enumerate(self._variable_names())}
        return {**variables, **self._model_buffers(), "last event": self.state.last, "gradients": self.state.gradients}

    def _variable_names(self) -> tuple[str, ...]:
        """Return the names of a node's variables. An `EventAlgorithm` lists them itself, and others in their table."""
        if isinstance(self._algorithm, EventAlgorithm):
            return self._algorithm.variables
        return () if self._table is None else self._table.variables

    def _model_buffers(self) -> dict[str, np.ndarray]:
        if not self._problem.buffers:
            return {}
        return {BUFFERS_FIELD: self._gradients.buffers.numpy().copy()}


def _checked_table(algorithm: DynamicsAlgorithm | EventAlgorithm, setting: Setting, n_edges: int) -> Dynamics | None:
    """Return the algorithm's table of coefficients, or None if functions define it. Check its scales of edges."""
    if not isinstance(algorithm, DynamicsAlgorithm):
        return None
    table = algorithm.table(setting)
    if table.edge_scale is not None and len(table.edge_scale) != n_edges:
        raise InputError(f"Dynamics.edge_scale: got {len(table.edge_scale)} values for {n_edges} edges. Give one each")
    return table


def _start_of_table(table: Dynamics, x0: torch.Tensor, gradient: torch.Tensor, mean: torch.Tensor) -> NDArray:
    """Return the variables `[rows, variables, dim]`, each a weighted sum of x0, its gradient and the mean gradient."""
    n_rows, dim = x0.shape
    v = np.empty((n_rows, table.k, dim), x0.numpy().dtype)
    inputs = [repeated(values, n_rows) if len(values) == 1 else values for values in (x0, gradient, mean)]

    # Each sum needs temporary copies, so only a few rows are computed at a time.
    row_bytes = v[:1].nbytes
    rows_at_once = max(1, START_CHUNK_BYTES // row_bytes)
    for begin in range(0, n_rows, rows_at_once):
        rows = slice(begin, begin + rows_at_once)
        # `table.start [variables, 3]` has a weight for each of the three inputs.
        for variable, weights in enumerate(table.start):
            v[rows, variable] = _sum_of_inputs(weights, inputs, rows)
    return v


def _sum_of_inputs(weights: Reals, inputs: list[torch.Tensor], rows: slice) -> NDArray | int:
    """Return the weighted sum of some rows of the inputs, or 0 if all weights are 0. Inputs of weight 0 are skipped."""
    return sum(weight * values[rows].numpy() for weight, values in zip(weights, inputs, strict=True) if weight != 0.0)


def _call_start(algorithm: EventAlgorithm, x0: torch.Tensor, gradients: dict[str, torch.Tensor]) -> NDArray:
    """Call the algorithm's `start`, and return the nodes' initial variables, `[rows, variables, dim]`.

    Args:
        x0: the initial models, `[rows, dim]`.
        gradients: the gradients at x0 that `start` requires, by the name of its parameter: `gradient` for those of the
            nodes, and `mean_gradient` for their mean. It may be empty.
    """
    variables = algorithm.in_round(0).start(x0, **gradients)
    plain.refuse_missing(algorithm, "start", variables)
    return torch.stack([variables[name].expand_as(x0) for name in algorithm.variables], dim=1).numpy()


def _n_events_before(batch: Batch, time: float) -> int:
    """Count the batch's events before `time`. An event only counts on the rank that has its first node."""
    return int(np.count_nonzero((batch.first_row >= 0) & (batch.time < time)))


def start_gradient_names(algorithm: EventAlgorithm) -> list[str]:
    """Return the names of the parameters of the algorithm's `start` after `x0`. Reject unknown ones.

    Each name requests an input: `start(x0, mean_gradient)` gives `["mean_gradient"]`.
    """
    names = list(signature(algorithm.start).parameters)[1:]
    for name in names:
        if name not in START_GRADIENTS:
            raise InputError(
                f"{type(algorithm).__name__}.start: parameter {name!r} is unknown."
                f" After x0, use {', '.join(START_GRADIENTS)}"
            )
    return names
