"""Computes the rounds of several small cells of a sweep together, as further rows of one call.

The cells differ only in numbers such as the step size, so they have the same graph, data and random numbers. In a small
run, the calls take longer than the arithmetic, so further rows add little time. Only built-in methods are stacked: no
trial could show that the code of a user treats a stand-in like a number, and never combines rows of different cells.

Each cell is still an ordinary run with its own folder. It computes its first rounds itself. If the stack has the same
state after them, bit for bit, the cell takes further rounds from it. If the stack cannot compute a round, because the
algorithm does something that it does not support, every cell continues alone from there.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from fedsim.api.problem import Minibatch, Problem
from fedsim.api.requests import Mix
from fedsim.columns import Counts
from fedsim.engine import states
from fedsim.engine.feature_calls import FeatureCalls
from fedsim.engine.network.answers import LocalNetwork, same_size
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.rounds.coroutines import drive_one
from fedsim.engine.rounds.per_cell import PerCell, merged
from fedsim.engine.sampling import draw
from fedsim.engine.streams import START, RoundDraws, Streams
from fedsim.parallel.machine import free_cores
from fedsim.system.memory import memory

if TYPE_CHECKING:
    from fedsim.api.algorithm import Draws, Sampling, SyncAlgorithm
    from fedsim.parallel.layout import Layout

TRIAL = 3  # rounds that every cell computes itself
SMALL = 1 << 12  # parameters of all nodes of a cell, above which further rows save too little
MOST_BYTES = 256 << 20  # of the stored rounds
VIEW = 600  # bytes that a tensor needs apart from its numbers
# Counts that are the same for one cell and for all. The others are proportional to the number of cells.
PER_EXCHANGE = ("communications", "messages", "exchanges")


class Played(NamedTuple):
    """The result of a round.

    Attributes:
        states: the state of each cell.
        counts: the costs of one cell so far.
        costs: its costs in this round.
        draws: the number of minibatches so far.
        exchanges: the arguments of `Feature.exchanged` for one cell.
        is_finite: whether all numbers of all states are finite.
        seconds: the share of one cell in the time of the round.
    """

    states: list[Any]
    counts: dict[str, int]
    costs: dict[str, int]
    draws: int
    exchanges: list[tuple[Any, Any]]
    is_finite: bool
    seconds: float


class _StackedNetwork(LocalNetwork):
    """Mixes the rows of all cells as further columns, which have no effect on each other."""

    def __init__(self, layout: Layout, matrices: dict[str, Any], counts: Counts, cells: int) -> None:
        super().__init__(layout, [slice(0, layout.n)], matrices, counts)
        self._rows = cells * layout.n

    def answer(self, requests: list[Any]) -> list[Any]:
        (request,) = requests
        is_plain = type(request) is Mix and request.copies is None and request.rows is None
        if not (is_plain and isinstance(request.v, torch.Tensor) and request.v.shape[:-1] == (self._rows,)):
            raise TypeError("the cells can only mix whole rows")
        mixed = super().answer([Mix(request.v.reshape(self._layout.n, -1), request.matrix)])[0]
        return [mixed.view(self._rows, -1)]


class _StackedOracle(BlockOracle):
    """Samples the minibatch of a node once for all cells."""

    def sample(self, sampling: Sampling | None, rng: Draws | None = None) -> Minibatch | None:
        if sampling is None:
            return None
        cells = len(self.nodes) // self.n
        nodes = self.nodes[::cells].copy()
        steps = self.next_draws()
        batch = draw(sampling, self.streams.seed, nodes, steps[::cells], self.problem.records)
        return Minibatch(batch.indices.repeat(cells, axis=0), batch.weights.repeat(cells, axis=0), steps)


class Stack:
    """The rounds of several cells. They are computed when the first cell needs them, and kept for the others.

    Args:
        rounds: yields their results, as `play_together` does.
    """

    def __init__(self, rounds: Iterator[Played]) -> None:
        self._rounds = rounds
        self._played = list[Played]()

    def after(self, k: int) -> Played | None:
        """Return the result of round k, or None if the cells must compute it themselves."""
        try:
            while len(self._played) <= k:
                self._played.append(next(self._rounds))
        # If this is an error of the algorithm, every cell raises it again with its own numbers.
        except Exception:
            return None
        return self._played[k]

    def close(self) -> None:
        """Free the memory now. Finished runs still refer to this object until Python collects their cycles."""
        self._rounds = iter(())
        self._played = []


def play_together(
    algorithms: Callable[[], Sequence[SyncAlgorithm]],
    problem: Problem,
    layout: Layout,
    matrices: dict[str, Any],
    x0: torch.Tensor,
    seed: int,
) -> Iterator[Played]:
    """Yield the rounds of the cells whose resolved `algorithms` a function returns. See `Rounds` for the arguments."""
    cells = algorithms()
    n = layout.n
    counts = Counts()
    streams = Streams(seed)
    f = _StackedOracle(problem, layout.nodes.repeat(len(cells)), streams, counts)
    network = _StackedNetwork(layout, matrices, counts, len(cells))
    sent = _record_exchanges(network, len(cells))
    algorithm = merged([cell.in_round(0) for cell in cells], n)
    x0 = x0.repeat_interleave(len(cells), dim=0)
    state = drive_one(algorithm.start(x0, f, RoundDraws(streams, f.nodes, START)), network)
    has_schedules = any(cell._changing for cell in cells)
    # The stack keeps every round for the other cells. It ends when these copies have used up `free_bytes`.
    free_bytes = min(MOST_BYTES, memory() // (8 * free_cores()))
    totals = _of_one_cell(counts, len(cells))
    for k in itertools.count():
        begun = time.perf_counter()
        if has_schedules:
            algorithm = merged([cell.in_round(k) for cell in cells], n)
        sent.clear()
        network.at_round(k)
        state = drive_one(algorithm.round(state, k, f, RoundDraws(streams, f.nodes, k)), network)
        by_cell, stored = _by_cell(state, len(cells), n)
        free_bytes -= sum(rows.nbytes + VIEW * len(cells) for rows in stored)
        if free_bytes < 0:
            return
        totals_before = totals
        totals = _of_one_cell(counts, len(cells))
        costs = {name: count - totals_before[name] for name, count in totals.items() if count > totals_before[name]}
        is_finite = all(map(states.is_finite, stored))
        yield Played(by_cell, totals, costs, f.draws, [*sent], is_finite, (time.perf_counter() - begun) / len(cells))


def _record_exchanges(network: LocalNetwork, cells: int) -> list[tuple[Any, Any]]:
    """Return a list to which the network adds the ends and the size of one cell's messages in every exchange."""
    exchanges = []

    def note_exchange(ends: Any, sizes: Any) -> None:
        # A stacked message holds those of all cells.
        exchanges.append((ends, same_size(int(sizes[0]) // cells)))

    network.hooks = FeatureCalls()
    network.hooks.exchanged = (note_exchange,)
    return exchanges


def _of_one_cell(counts: Counts, cells: int) -> dict[str, int]:
    return {name: count if name in PER_EXCHANGE else count // cells for name, count in vars(counts).items()}


def _by_cell(state: Any, cells: int, n: int) -> tuple[list[Any], list[torch.Tensor]]:
    """Return the state of each cell, and the tensors in them. These are copies, which no later round can change."""
    cell_states = [object.__new__(type(state)) for _ in range(cells)]
    # Both are indexed by the id of the original, so that fields that are the same tensor remain so.
    copies = dict[int, torch.Tensor]()
    rows_by_cell = dict[int, Sequence[torch.Tensor]]()
    for name, value, is_rows in states.parts_of(state):
        if isinstance(value, torch.Tensor) and is_rows:
            if id(value) not in copies:
                copies[id(value)] = _copy_by_cell(value, cells, n)
                rows_by_cell[id(value)] = copies[id(value)].unbind()
            values = rows_by_cell[id(value)]
        else:
            values = _number_of_each_cell(value, cells)
        for cell_state, of_cell in zip(cell_states, values, strict=True):
            object.__setattr__(cell_state, name, of_cell)
    return cell_states, list(copies.values())


def _copy_by_cell(rows: torch.Tensor, cells: int, n: int) -> torch.Tensor:
    """Return a copy `[cells, n, ...]` of rows that are ordered by node and then by cell."""
    return rows.unflatten(0, (n, cells)).transpose(0, 1).clone(memory_format=torch.contiguous_format)


def _number_of_each_cell(value: Any, cells: int) -> Sequence[Any]:
    """Return each cell's value of a field without rows. Raise TypeError unless it is a number or None."""
    if isinstance(value, PerCell):
        return value.values
    if value is None or isinstance(value, int | float):
        return [value] * cells
    raise TypeError("the cells can only share numbers")


@dataclass
class Siblings:
    """Cells that a process simulates one after another, and that may share a stack.

    Attributes:
        algorithms: returns the resolved algorithm of each cell.
        cell: the number of the current cell.
        stack: their rounds. The first run that is suitable creates it.
    """

    algorithms: Callable[[], Sequence[SyncAlgorithm]]
    cell: int = 0
    stack: Stack | None = None
