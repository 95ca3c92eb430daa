"""Availability of nodes: they leave and return at times of the cluster's clock, independently of the method."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.files import table
from fedsim.cluster.sections import Churn
from fedsim.engine.events.flow import lean
from fedsim.engine.streams import purpose, uniform
from fedsim.errors import InputError
from fedsim.formats.text import whole_names
from fedsim.system.kernels import njit
from fedsim.topology.topology import as_number

if TYPE_CHECKING:
    from fedsim.topology.topology import Topology

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]
CHURN = purpose("churn")
FOLLOWED_PERIODS = 16  # repetitions of a table of times over which the pauses of a node are averaged


class Spells(NamedTuple):
    """Availability from a table. Node i returns or leaves at each of `times[offsets[i]:offsets[i + 1]]`, in turn.

    The table repeats after `period` seconds.
    """

    offsets: Ints
    times: Reals
    period: float


class Presence(NamedTuple):
    """Availability of every node. Query it with non-decreasing times.

    Attributes:
        mean_stay: mean duration of availability. If it is infinite, nodes do not leave.
        mean_absence: mean duration of absence.
        trace_offsets, trace_times, trace_period: the fields of `Spells`. Without times, the durations are sampled.
        is_away: bool `[n]`, nodes that are unavailable.
        next_change_at: float64 `[n]`, time at which each node next leaves or returns.
        n_changes: int64 `[n]`, number of changes of each node so far.
    """

    seed: np.uint64
    mean_stay: float
    mean_absence: float
    trace_offsets: Ints
    trace_times: Reals
    trace_period: float
    is_away: NDArray[np.bool_]
    next_change_at: Reals
    n_changes: Ints


def presence(churn: Churn | Spells | None, n: int, seed: int, unit: float = 1.0) -> Presence:
    """Return the availability of n nodes at time 0. Its times have a unit of `unit` seconds.

    `churn` gives mean durations (`Churn`), or a table of times (`Spells`). With None, no node ever leaves.
    """
    never_leaving = Presence(
        seed=np.uint64(seed),
        mean_stay=math.inf,
        mean_absence=0.0,
        trace_offsets=np.zeros(n + 1, np.int64),
        trace_times=np.zeros(0),
        trace_period=math.inf,
        is_away=np.zeros(n, np.bool_),
        next_change_at=np.full(n, math.inf),
        n_changes=np.zeros(n, np.int64),
    )
    if churn is None:
        return never_leaving

    if isinstance(churn, Spells):
        # Each node is away until its first spell starts.
        times = churn.times / unit
        return never_leaving._replace(
            trace_offsets=churn.offsets,
            trace_times=times,
            trace_period=churn.period / unit,
            is_away=np.ones(n, np.bool_),
            next_change_at=times[churn.offsets[:-1]],
        )

    assert churn.up
    assert churn.down
    state = never_leaving._replace(mean_stay=churn.up / unit, mean_absence=churn.down / unit)
    _sample_first_state(state)
    permanent_nodes = _permanent_nodes(churn, n)
    state.is_away[permanent_nodes] = False
    state.next_change_at[permanent_nodes] = math.inf
    return state


def availability(churn: Churn | Spells | None, n: int) -> Reals:
    """Return the fraction of time for which each node is available, `[n]`."""
    if churn is None:
        return np.ones(n)

    if isinstance(churn, Spells):
        starts, ends = churn.times[::2], churn.times[1::2]
        first_spell_of_node = churn.offsets[:-1] // 2
        available_seconds = np.add.reduceat(ends - starts, first_spell_of_node)
        return available_seconds / churn.period

    assert churn.up
    assert churn.down
    shares = np.full(n, churn.up / (churn.up + churn.down))
    shares[_permanent_nodes(churn, n)] = 1.0
    return shares


def mean_pauses(churn: Churn | Spells, seconds: Reals, chances: Reals) -> Reals:
    """Return the mean time between a node's gradients in which it is absent, `[n]`.

    This is less than its availability suggests, because a node that leaves first finishes its gradient. The gradient of
    node i takes `seconds[i, k]` with the probability `chances[k]`. For a table of times, only the mean is used.
    """
    if isinstance(churn, Spells):
        times_by_node = np.split(churn.times, churn.offsets[1:-1])
        pairs = zip(times_by_node, (seconds * chances).sum(axis=1).tolist(), strict=True)
        return np.array([_mean_pause_in_spells(times.tolist(), churn.period, mean) for times, mean in pairs])

    assert churn.up
    assert churn.down
    # The node is available when it starts a gradient, and its Markov chain forgets this at the sum of its two rates.
    forgotten = (-np.expm1(-seconds * (1 / churn.up + 1 / churn.down)) * chances).sum(axis=1)
    chance_of_absence = (1 - availability(churn, len(seconds))) * forgotten
    return chance_of_absence * churn.down


def _mean_pause_in_spells(times: list[float], period: float, seconds: float) -> float:
    """Follow a node whose gradients take `seconds` through some repetitions of its starts and ends of spells."""
    t = times[0]
    paused = n_gradients = 0
    for repetition in range(FOLLOWED_PERIODS * math.ceil(seconds / period)):
        offset = repetition * period
        for end, next_start in zip(times[1::2], [*times[2::2], times[0] + period], strict=True):
            n_in_spell = max(math.ceil((offset + end - t) / seconds), 0)
            n_gradients += n_in_spell
            t += n_in_spell * seconds
            pause = max(offset + next_start - t, 0.0)
            paused += pause
            t += pause
    return paused / n_gradients


def _permanent_nodes(churn: Churn, n: int) -> Ints:
    """Return the nodes that never leave."""
    if churn.nodes is None:
        return np.zeros(0, np.int64)
    return np.delete(np.arange(n), np.array(churn.nodes, np.int64))


def read_spells(file: Path, topology: Topology) -> Spells:
    """Read from a table the spells of each node, which are the periods of time in which it is available.

    The result lists the starts and ends of all spells, node after node, and the offset at which each node's times
    begin. The whole table repeats after the last end of any node.

    Raises:
        InputError: the file cannot be read, a node is missing, or a spell is not valid.
    """
    where = f"cluster.churn.trace: {file}"
    spells = _periods_by_node(file, where)
    names = topology.names_in(spells)
    missing = [name for name in names if name not in spells]
    if missing:
        raise InputError(f"{where}: no line for node {missing[0]!r} ({len(missing)} are missing)")

    times_by_node = []
    for name in names:
        starts = sorted(start for start, _ in spells[name])
        ends = sorted(end for _, end in spells[name])
        times = np.column_stack([starts, ends]).ravel()  # start, end, start, end, ...
        if (np.diff(times) < 0).any():
            raise InputError(f"{where}: the periods of node {name!r} overlap. Merge them")
        times_by_node.append(times)

    lengths = [len(times) for times in times_by_node]
    offsets = np.concatenate([[0], np.cumsum(lengths)])
    last_end = float(max(times[-1] for times in times_by_node))
    return Spells(offsets, np.concatenate(times_by_node), period=last_end)


def _periods_by_node(file: Path, where: str) -> dict[str, list[tuple[float, float]]]:
    """Read the start and the end of each period of availability, by the node's name. Errors begin with `where`."""
    needed = ("node", "start", "end")
    rows = table(file, "cluster.churn.trace", needed)  # pairs of a line number and the cells by column
    columns = set(rows[0][1]) if rows else set()
    if not columns.issuperset(needed):
        raise InputError(
            f"{where}: the columns node, start and end are missing. Write one line for each period of availability, "
            "in seconds"
        )

    periods: dict[str, list[tuple[float, float]]] = {}
    labels = whole_names(row["node"] for _, row in rows)  # maps "1.0" to "1" if all names are whole numbers
    for line, row in rows:
        start = as_number(row["start"])
        end = as_number(row["end"])
        if not 0 <= start < end < math.inf:
            raise InputError(
                f"{where}:{line}: the period from {row['start']!r} to {row['end']!r} s is not valid. The end must be "
                "later than the start"
            )
        periods.setdefault(labels[row["node"]], []).append((start, end))
    return periods


@njit(cache=True)
def _sample_first_state(state):  # pragma: no cover - compiled
    """Sample which nodes of a `Presence` are unavailable at time 0, and when each one first leaves or returns."""
    for node in range(len(state.is_away)):
        # The probability that a node is unavailable is its long-run fraction of absence.
        # `uniform(seed, purpose, node, step, draw)` is a number in [0, 1). Here, the step is 0 and the draw is 1,
        # because `_draw_time_to_next_change` uses draw 0.
        state.is_away[node] = uniform(state.seed, CHURN, node, 0, 1) < state.mean_absence / (
            state.mean_stay + state.mean_absence
        )
        state.next_change_at[node] = _draw_time_to_next_change(state, node)


@lean
def _draw_time_to_next_change(state, node):  # pragma: no cover - compiled
    """Sample how long a node stays available or unavailable, from an exponential distribution."""
    mean_duration = state.mean_absence if state.is_away[node] else state.mean_stay
    return -math.log(1.0 - uniform(state.seed, CHURN, node, state.n_changes[node], 0)) * mean_duration


@lean
def next_available_time(state, node, t):  # pragma: no cover - compiled
    """Advance a node's `Presence` to the time t, and return the first time from t on at which it is available."""
    while state.next_change_at[node] <= t:
        state.n_changes[node] += 1
        state.is_away[node] = not state.is_away[node]
        trace_start = state.trace_offsets[node]
        trace_length = state.trace_offsets[node + 1] - state.trace_offsets[node]
        if trace_length > 0:
            # The node follows a trace: a list of the times of its changes, which repeats after each period.
            repetitions = state.n_changes[node] // trace_length
            state.next_change_at[node] = (
                state.trace_times[trace_start + state.n_changes[node] % trace_length] + repetitions * state.trace_period
            )
        else:
            state.next_change_at[node] += _draw_time_to_next_change(state, node)
    return state.next_change_at[node] if state.is_away[node] else t


@njit(cache=True)
def next_available_times(state, t):  # pragma: no cover - compiled
    """Advance a `Presence` to the time t, and return the first time from t on at which each node is available."""
    times = np.empty(len(state.is_away))
    for node in range(len(times)):
        times[node] = next_available_time(state, node, t)
    return times
