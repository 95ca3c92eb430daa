"""The event kernel, which runs any table of coefficients (`Dynamics`) on the state `v [rows, k, dim]`, in place.

A row holds the k variables of a node, such as its model and its momentum. There are two kinds of events:

    gradient of node i:     flow row i to the time of the event, take the gradient g at `point . v_i`,
                            and add `gradient_jump (g + residual . v_i)`
    gossip over edge ij:    flow both rows to the time of the event, let m = message . v_i - message . v_j,
                            add `gossip_jump m` to row i, and subtract it from row j

`plain.py` does the same in simple code. The kernel has the same order in every sum, so its results are identical. The
compiler's fast math would change this order, so it is off. Everything else serves speed:

- There is one kernel for all k. Special versions are not faster, and each would have to be compiled.
- All objectives have the same signature, so custom ones need no new kernel either.
- Coordinates are handled in tiles, so that the tiles of two nodes stay in the second-level cache.
- Small functions get whole arrays and places in them. Slices would need reference counting, and the compiler cannot
  vectorise loops over signed places.
- The first run must compile the kernel. numba compiles and optimises a function again within each of its callers, so
  functions with one or two callers are copied into them (`flat`), and large ones are called by address.
"""

from __future__ import annotations

import hashlib
import math
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numba import typeof, types
from numpy.typing import NDArray

from fedsim.api.pointers import address_of, function_at
from fedsim.engine.events.flow import CompiledFlow, add, lean, write_flow
from fedsim.engine.sampling import KINDS, draw_batch, width
from fedsim.parallel.machine import COMPILATION
from fedsim.system.kernels import njit, one_at_a_time

if TYPE_CHECKING:
    from collections.abc import Callable

    from fedsim.api.algorithm import Sampling
    from fedsim.api.dynamics import Dynamics
    from fedsim.api.problem import CompiledObjective
    from fedsim.engine.events.flow import Flow

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]

TILE = np.int64(2048)
"""Number of coordinates in a tile: few enough for the second-level cache, and enough to make calls cheap."""
_u = np.uint64
# numba has a type for every constant such as 0 or True, and would compile functions again for each of them.
FIRST, ALWAYS = np.int64(0), np.bool_(True)

_reals = types.Array(types.float64, 1, "C")
_ints = types.Array(types.int64, 1, "C")
GRADIENT = types.FunctionType(types.void(types.int64, _reals, _ints, _reals, _reals, _ints, _reals, _reals))
"""Signature of a compiled gradient; see `fedsim.api.problem.CompiledObjective`."""
_integer = types.int64
_DRAW = _integer(types.uint64, _integer, _integer, _integer, _integer, _integer, _ints, _reals)
_draw_at = function_at(_DRAW)


class Pattern(NamedTuple):
    """The entries of `[k, k]` matrices that can differ from 0.

    Attributes:
        columns: `[k * k]`, columns of these entries in ascending order, row by row.
        counts: `[k]`, number of these entries in each row.
    """

    columns: Ints
    counts: Ints


class Table(NamedTuple):
    """The fields of `Dynamics` that events use, as arrays.

    `gradient_jump [counts * k]` and `gradient_map [counts * k * k]` (row by row) hold one part for each number of
    gradients that a node has taken before; `gradient_map` and `edge_scale` are empty if the algorithm has none.
    Coordinates from `travels` on stay with their node.
    """

    still: bool
    flow: CompiledFlow
    pattern: Pattern
    full: Pattern
    point: Reals
    residual: Reals
    gradient_jump: Reals
    gradient_map: Reals
    message: Reals
    gossip_jump: Reals
    edge_jump: Reals
    edge_scale: Reals
    travels: int


class Data(NamedTuple):
    """The data and the working memory of an objective, and how a node samples records.

    `draw` is the address of the compiled `draw_batch`, or 0 if gradients use all records.
    """

    reals: Reals
    ints: Ints
    scratch: Reals
    records: Ints
    nodes: Ints
    seed: np.uint64
    draw: int
    kind: int
    size: int
    indices: Ints
    weights: Reals


class State(NamedTuple):
    """The state of a run.

    Attributes:
        v: `[rows, k, dim]`, variables at each row's last event. last: `[rows]`, the time of that event.
        gradients: `[rows]`, number of gradients so far.
        depth: `[rows]`, length of the longest chain of exchanges that had to happen one after another.
    """

    v: Reals
    last: Reals
    gradients: Ints
    depth: Ints


class Scratch(NamedTuple):
    """Working memory for an event: two flow matrices, a sum, tiles, messages, jump, point and gradient."""

    flow: Reals
    total: Reals
    own: Reals
    other: Reals
    m: Reals
    m_other: Reals
    jump: Reals
    x: Reals
    g: Reals


def scratch(v: NDArray) -> Scratch:
    """Return the working memory for events on `v [rows, k, dim]`, in its data type."""
    _, k, dim = v.shape
    own, other = np.zeros((2, k * TILE), v.dtype)
    m, m_other = np.zeros((2, TILE), v.dtype)
    x, g = np.zeros((2, dim), v.dtype)
    return Scratch(np.zeros(2 * k * k), np.zeros(TILE), own, other, m, m_other, np.zeros(k), x, g)


def table(dynamics: Dynamics, flow: Flow, travels: int) -> Table:
    """Return the arrays of a table of coefficients. Nodes exchange only the first `travels` coordinates."""
    nothing = np.zeros(0)
    k = dynamics.k
    return Table(
        flow.still,
        flow.compiled,
        _pattern(flow.pattern),
        _pattern(np.ones((k, k), dtype=bool)),
        dynamics.point,
        dynamics.residual,
        dynamics.gradient_jump.ravel(),
        nothing if dynamics.gradient_map is None else dynamics.gradient_map.ravel(),
        dynamics.message,
        dynamics.gossip_jump,
        np.zeros(k) if dynamics.edge_jump is None else dynamics.edge_jump,
        nothing if dynamics.edge_scale is None else np.ascontiguousarray(dynamics.edge_scale, dtype=np.float64),
        travels,
    )


def _pattern(used: NDArray[np.bool_]) -> Pattern:
    first = np.argsort(~used, axis=1, kind="stable")
    return Pattern(first.ravel().astype(np.int64), used.sum(axis=1).astype(np.int64))


def data(objective: CompiledObjective, records: Ints, nodes: Ints, sampling: Sampling | None, seed: int) -> Data:
    """Return the data of an objective for these nodes, and how they sample records."""
    if sampling is None:
        batch_width = draw_address = kind = size = 0
    else:
        batch_width = width(sampling, records)
        draw_address = address_of(draw_batch, _DRAW)
        kind = KINDS[sampling.kind]
        size = sampling.size
    contiguous_and_writable: Any = ["C", "W"]
    return Data(
        reals=np.require(objective.reals, np.float64, contiguous_and_writable),
        ints=np.require(objective.ints, np.int64, contiguous_and_writable),
        scratch=np.zeros(max(objective.scratch, 1)),
        records=np.require(records, np.int64, contiguous_and_writable),
        nodes=np.require(nodes, np.int64, contiguous_and_writable),
        seed=np.uint64(seed),
        draw=draw_address,
        kind=kind,
        size=size,
        indices=np.zeros(batch_width, np.int64),
        weights=np.zeros(batch_width),
    )


class Nodes(NamedTuple):
    """The state of a rank's nodes with a flat `v`, the table of coefficients, and working memory."""

    state: State
    table: Table
    room: Scratch


def with_gradient(function: Callable[..., Any], gradient: Any, *arguments: Any) -> Any:
    """Call a function with a compiled gradient and arrays. All gradients share one compiled version."""
    kernel = compiled(function)
    if kernel.signatures:
        try:
            return kernel(gradient, *arguments)
        except TypeError:
            # There is no version for arrays of these types yet. Asking numba before each call would cost far more.
            pass
    _compile(kernel, (GRADIENT, *(typeof(argument) for argument in arguments)))
    return kernel(gradient, *arguments)


@cache
def compiled(function: Callable[..., Any]) -> Any:
    """Return the compiled version of a function that `with_gradient` calls."""
    options: Any = {"cache": True, "error_model": "numpy", "nogil": True, "_nrt": False, "no_cfunc_wrapper": True}
    return njit(**options)(function)


def _compile(kernel: Any, signature: tuple[types.Type, ...]) -> None:
    """Compile a function once per machine; afterwards it is read from numba's cache."""
    what = f"{kernel.py_func.__code__.co_filename} {kernel.py_func.__qualname__} {signature[1:]}"
    lock = f"compile-{hashlib.sha256(what.encode()).hexdigest()[:16]}"
    # The first rank of a machine compiles, and the others wait and read the cache.
    with COMPILATION.counted(), one_at_a_time(lock):
        kernel.disable_compile(False)
        kernel.compile(signature)
        # Otherwise numba would compile the kernel again for every gradient.
        kernel.disable_compile()


# numba copies these functions into their callers, so it does not compile them separately.
flat: Any = njit(inline="always")


@lean
def _copy(out, to, values, start, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = values[_u(start) + _u(c)]


@lean
def _zero(out, to, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = 0.0


@lean
def _zero_local_coordinates(m, first, size):  # pragma: no cover - compiled
    """Set the difference to zero from coordinate `first` of a tile on: local coordinates are not exchanged."""
    for c in range(max(first, 0), size):
        m[_u(c)] = 0.0


@lean
def _finite(values, start, size):  # pragma: no cover - compiled
    is_finite = True
    for c in range(size):
        is_finite &= abs(values[_u(start) + _u(c)]) < math.inf
    return is_finite


@lean
def _scale_row(out, to, s, p, a, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = a * s[_u(p) + _u(c)]


@lean
def _sum_two_rows(out, to, s, p, a, q, b, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = a * s[_u(p) + _u(c)] + b * s[_u(q) + _u(c)]


@lean
def _sum_three_rows(out, to, s, p, a, q, b, r, d, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = a * s[_u(p) + _u(c)] + b * s[_u(q) + _u(c)] + d * s[_u(r) + _u(c)]


@lean
def _sum_six_rows(out, to, s, p, step, m, row, size):  # pragma: no cover - compiled
    """Write the sum of six rows of `s`, which are `step` apart, with the weights `m[row : row + 6]`."""
    a = m[row]
    b = m[row + 1]
    d = m[row + 2]
    e = m[row + 3]
    f = m[row + 4]
    g = m[row + 5]
    p, q, r, u, w, x = _u(p), _u(p + step), _u(p + 2 * step), _u(p + 3 * step), _u(p + 4 * step), _u(p + 5 * step)
    for i in range(size):
        c = _u(i)
        out[_u(to) + c] = a * s[p + c] + b * s[q + c] + d * s[r + c] + e * s[u + c] + f * s[w + c] + g * s[x + c]


@lean
def _combine(out, to, total, v, at, dim, m, row, pattern, a, size):  # pragma: no cover - compiled
    """`out[to + c] = sum_b m[row + b] v[at + b dim + c]` over the columns b of row a of the pattern, ascending."""
    k = len(pattern.counts)
    count = pattern.counts[a]
    first = a * k
    b = pattern.columns[first]
    # The usual numbers of terms have their own loops, which write the result only once.
    if k == 6 and count == 6:
        _sum_six_rows(out, to, v, at, dim, m, row, size)
        return
    if count == 1:
        _scale_row(out, to, v, at + b * dim, m[row + b], size)
        return
    d = pattern.columns[first + 1]
    if count == 2:
        _sum_two_rows(out, to, v, at + b * dim, m[row + b], at + d * dim, m[row + d], size)
        return
    e = pattern.columns[first + 2]
    if count == 3:
        _sum_three_rows(out, to, v, at + b * dim, m[row + b], at + d * dim, m[row + d], at + e * dim, m[row + e], size)
        return
    _sum_three_rows(total, FIRST, v, at + b * dim, m[row + b], at + d * dim, m[row + d], at + e * dim, m[row + e], size)
    for place in range(first + 3, first + count):
        b = pattern.columns[place]
        add(total, FIRST, m[row + b], v, at + b * dim, size)
    _copy(out, to, total, FIRST, size)


@lean
def _write_weighted_sum(out, to, weights, v, at, step, size):  # pragma: no cover - compiled
    """`out[to + c] = sum of weights[b] v[at + b step + c]` over the b with a weight."""
    empty = True
    for b in range(len(weights)):
        if weights[b] != 0.0 and empty:
            _scale_row(out, to, v, at + b * step, weights[b], size)
            empty = False
        elif weights[b] != 0.0:
            add(out, to, weights[b], v, at + b * step, size)
    if empty:
        _zero(out, to, size)


@lean
def _load_tile(tile, total, v, at, dim, matrix, start, pattern, moves, size):  # pragma: no cover - compiled
    """Copy `size` coordinates of a node, from place `at` of v on, to a tile. If `moves`, multiply them by a matrix."""
    for a in range(len(pattern.counts)):
        if moves:
            _combine(tile, a * TILE, total, v, at, dim, matrix, start + a * len(pattern.counts), pattern, a, size)
        else:
            _copy(tile, a * TILE, v, at + a * dim, size)


@flat
def _multiply_part(v, at, dim, matrix, start, pattern, tile, total, size):  # pragma: no cover - compiled
    """Compute `v <- matrix v` for `size` coordinates of a node, from place `at` on. The matrix begins at `start`."""
    _load_tile(tile, total, v, at, dim, matrix, start, pattern, ALWAYS, size)
    for a in range(len(pattern.counts)):
        _copy(v, at + a * dim, tile, a * TILE, size)


@lean
def _multiply(v, at, dim, matrix, pattern, tile, total):  # pragma: no cover - compiled
    """Compute `v <- matrix v` for one node, in place."""
    for lo in range(0, dim, TILE):
        _multiply_part(v, at + lo, dim, matrix, FIRST, pattern, tile, total, min(TILE, dim - lo))


@lean
def _store_tile(v, at, dim, tile, jump, factor, m, size):  # pragma: no cover - compiled
    """Write a tile back to v, and add `factor * jump` times the difference of the messages."""
    for a in range(len(jump)):
        if jump[a] != 0.0:
            _copy_plus(v, at + a * dim, tile, a * TILE, factor * jump[a], m, size)
        else:
            _copy(v, at + a * dim, tile, a * TILE, size)


@lean
def _copy_plus(out, to, values, start, factor, m, size):  # pragma: no cover - compiled
    for c in range(size):
        out[_u(to) + _u(c)] = values[_u(start) + _u(c)] + factor * m[_u(c)]


@flat
def _elapse(state, table, i, t, flow, at):  # pragma: no cover - compiled
    """Set the time of row i to t, and write its flow matrix to `flow[at:]`. Return whether the row changes."""
    elapsed = t - state.last[i]
    state.last[i] = t
    if table.still or elapsed == 0.0:
        return False
    write_flow(table.flow, elapsed, flow, at)
    return True


@flat
def _write_jump(table, jump, e):  # pragma: no cover - compiled
    """Write the change of each variable in an exchange over edge e, per unit of difference."""
    for a in range(len(jump)):
        jump[a] = table.gossip_jump[a]
        if len(table.edge_scale) > 0:
            jump[a] += table.edge_scale[e] * table.edge_jump[a]


@flat
def _update_depths(depth, i, j):  # pragma: no cover - compiled
    """Update the depths of both nodes: an exchange follows all earlier exchanges of either node."""
    steps = max(depth[i], depth[j]) + 1
    depth[i] = steps
    depth[j] = steps


@flat
def gossip(state, table, room, i, j, e, t):  # pragma: no cover - compiled
    """Exchange messages between rows i and j over edge e. Return whether their difference is finite."""
    k = len(table.point)
    dim = len(room.x)
    v = state.v
    is_finite = True
    own = room.own
    other = room.other
    m = room.m
    m_other = room.m_other
    jump = room.jump
    flow = room.flow
    moves_i = _elapse(state, table, i, t, flow, FIRST)
    moves_j = _elapse(state, table, j, t, flow, k * k)
    _write_jump(table, jump, e)
    # Tile by tile: let both nodes flow, subtract their messages, and add the jumps with opposite signs.
    for lo in range(0, dim, TILE):
        size = min(TILE, dim - lo)
        at_i = i * k * dim + lo
        at_j = j * k * dim + lo
        _load_tile(own, room.total, v, at_i, dim, flow, FIRST, table.pattern, moves_i, size)
        _load_tile(other, room.total, v, at_j, dim, flow, k * k, table.pattern, moves_j, size)
        _write_weighted_sum(m, FIRST, table.message, own, FIRST, TILE, size)
        _write_weighted_sum(m_other, FIRST, table.message, other, FIRST, TILE, size)
        add(m, FIRST, -1.0, m_other, FIRST, size)
        # Only the first `travels` coordinates are sent, so the difference is set to 0 in the others.
        _zero_local_coordinates(m, table.travels - lo, size)
        is_finite &= _finite(m, FIRST, size)
        _store_tile(v, at_i, dim, own, jump, 1.0, m, size)
        _store_tile(v, at_j, dim, other, jump, -1.0, m, size)
    # Both nodes get the larger of their depths, plus 1.
    _update_depths(state.depth, i, j)
    return is_finite


@lean
def finish_dual_exchange(state, table, room, i, j, e):  # pragma: no cover - compiled
    """Complete an exchange of the dual gradients `room.g` of i and `room.x` of j. Return whether it is finite."""
    dim = len(room.x)
    v = state.v
    jump = room.jump
    add(room.g, FIRST, -1.0, room.x, FIRST, dim)
    _write_jump(table, jump, e)
    for a in range(len(table.point)):
        if jump[a] != 0.0:
            add(v, (i * len(table.point) + a) * dim, jump[a], room.g, FIRST, dim)
            add(v, (j * len(table.point) + a) * dim, -jump[a], room.g, FIRST, dim)
    _update_depths(state.depth, i, j)
    return _finite(room.g, FIRST, dim)


@flat
def _advance_and_combine(state, table, room, i, t, weights, out, to):  # pragma: no cover - compiled
    """Update row i to the time t, and write a weighted sum of its variables to `out[to:]`."""
    k = len(table.point)
    dim = len(room.x)
    v = state.v
    moves = _elapse(state, table, i, t, room.flow, FIRST)
    for lo in range(0, dim, TILE):
        size = min(TILE, dim - lo)
        at = i * k * dim + lo
        if moves:
            _multiply_part(v, at, dim, room.flow, FIRST, table.pattern, room.own, room.total, size)
        _write_weighted_sum(out, to + lo, weights, v, at, dim, size)


@flat
def read(state, table, room, i, t):  # pragma: no cover - compiled
    """Start a gradient event: update row i to the time t, and write the point of its gradient to `room.x`."""
    _advance_and_combine(state, table, room, i, t, table.point, room.x, FIRST)


@lean
def to_time(state, table, room, i, t):  # pragma: no cover - compiled
    """Update row i to the time t."""
    dim = len(room.x)
    if _elapse(state, table, i, t, room.flow, FIRST):
        _multiply(state.v, i * len(table.point) * dim, dim, room.flow, table.pattern, room.own, room.total)


@lean
def start_remote_exchange(state, table, room, i, t, messages, place):  # pragma: no cover - compiled
    """Start an exchange with another rank: update row i to the time t, and write its message to `messages[place:]`."""
    _advance_and_combine(state, table, room, i, t, table.message, messages, place)


@lean
def finish_remote_exchange(
    state, table, room, i, e, sign, messages, place, theirs, at, depth
):  # pragma: no cover - compiled
    """Complete an exchange with another rank. Return whether it is finite.

    Args:
        sign: 1 if i is the first node of the edge, otherwise -1.
        messages, place: array with the message of row i, and its first place there.
        theirs, at: array with the message of the other node, and its first place there.
        depth: depth of the other node.
    """
    k = len(table.point)
    dim = len(room.x)
    jump = room.jump
    difference = room.m
    is_finite = True
    _write_jump(table, jump, e)
    for lo in range(0, dim, TILE):
        size = min(TILE, dim - lo)
        # Both ranks subtract the second node's message from the first one's, so that they get the same bits.
        if sign > 0.0:
            _copy(difference, FIRST, messages, place + lo, size)
            add(difference, FIRST, -1.0, theirs, at + lo, size)
        else:
            _copy(difference, FIRST, theirs, at + lo, size)
            add(difference, FIRST, -1.0, messages, place + lo, size)
        _zero_local_coordinates(difference, table.travels - lo, size)
        is_finite &= _finite(difference, FIRST, size)
        for a in range(k):
            if jump[a] != 0.0:
                add(state.v, (i * k + a) * dim + lo, sign * jump[a], difference, FIRST, size)
    state.depth[i] = max(state.depth[i], depth) + 1
    return is_finite


@flat
def apply(state, table, room, i):  # pragma: no cover - compiled
    """Complete a gradient event with the gradient `room.g`. Return whether the residual is finite."""
    k = len(table.point)
    dim = len(room.x)
    v = state.v
    g = room.g
    is_finite = True
    # Tables may have one part for each of a node's first gradients. The last part holds from then on.
    part = min(state.gradients[i], len(table.gradient_jump) // k - 1)
    # Tile by tile: `g` becomes the residual e = g + residual . v, and then v <- gradient_map v + gradient_jump e.
    for lo in range(0, dim, TILE):
        size = min(TILE, dim - lo)
        at = i * k * dim + lo
        for a in range(k):
            if table.residual[a] != 0.0:
                add(g, lo, table.residual[a], v, at + a * dim, size)
        if len(table.gradient_map) > 0:
            _multiply_part(v, at, dim, table.gradient_map, part * k * k, table.full, room.own, room.total, size)
        for a in range(k):
            jump = table.gradient_jump[part * k + a]
            if jump != 0.0:
                add(v, at + a * dim, jump, g, lo, size)
        is_finite &= _finite(g, lo, size)
    state.gradients[i] += 1
    return is_finite


@flat
def gradient_event(gradient, state, table, data, room, i, t):  # pragma: no cover - compiled
    """Run a gradient event of row i. Return whether it is finite, and its number of records."""
    read(state, table, room, i, t)
    cost = compute(gradient, state, data, room, i)
    return apply(state, table, room, i), cost


@flat
def compute(gradient, state, data, room, i):  # pragma: no cover - compiled
    """Write the next gradient of row i at the point `room.x` to `room.g`, and return its number of records."""
    used, cost = _sample_records(data, data.nodes[i], state.gradients[i])
    gradient(i, room.x, data.indices[:used], data.weights[:used], data.reals, data.ints, data.scratch, room.g)
    return cost


@flat
def _sample_records(data, node, count):  # pragma: no cover - compiled
    """Sample the minibatch of a node. Return its length in `data.indices`, and its number of records."""
    # `draw` is the address of the sampling function, or 0 for full gradients.
    if data.draw == 0:
        return 0, data.records[node]
    n_sampled = _draw_at(data.draw)(
        data.seed, node, count, data.records[node], data.kind, data.size, data.indices, data.weights
    )
    # Without any record, compiled gradients get one of weight 0.
    return max(n_sampled, 1), n_sampled


def play(gradient, state, table, room, data, batch):  # pragma: no cover - compiled
    """Run events in order. Return the first one with a value that is not finite (or -1), and the number of records."""
    samples = 0
    for event in range(len(batch.time)):
        i = batch.a[event]
        j = batch.b[event]
        t = batch.time[event]
        if j < 0:
            is_finite, cost = gradient_event(gradient, state, table, data, room, i, t)
            samples += cost
        else:
            is_finite = gossip(state, table, room, i, j, batch.edge[event], t)
        if not is_finite:
            return event, samples
    return -1, samples


@njit(cache=True, error_model="numpy")
def _outputs(v, last, now, table, weights, out):  # pragma: no cover - compiled
    """Write each node's variables at the time `now`, combined by `weights [k]`, without changing the state."""
    k = len(weights)
    flow = np.empty(k * k)
    row = np.empty(k)
    for i in range(v.shape[0]):
        for a in range(k):
            row[a] = weights[a]
        # The flow since the node's last event is applied to the weights, which is cheaper than to the variables.
        if now != last[i]:
            write_flow(table, now - last[i], flow, FIRST)
            for b in range(k):
                row[b] = 0.0
                for a in range(k):
                    row[b] += weights[a] * flow[a * k + b]
        out[i] = 0.0
        for b in range(k):
            if row[b] != 0.0:
                for c in range(v.shape[2]):
                    out[i, c] += row[b] * v[i, b, c]


def outputs(state: State, flow: Flow, weights: Reals, now: float) -> Reals:
    """Return `weights . exp(A (now - last_i)) v_i` of every row, `[rows, dim]`."""
    out = np.empty((state.v.shape[0], state.v.shape[2]))
    _outputs(state.v, state.last, now, flow.compiled, weights, out)
    return out
