"""The plain loop over events in time order, one at a time. It defines the meaning of an event.

The faster players are tested against it. It supports any `Dynamics` (in NumPy, with the order of operations of the
compiled players, so that all results are identical bit for bit), and any `EventAlgorithm` (in torch, as functions of
one row).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.events.clocks import NO_PEER, REMOTE
from fedsim.engine.events.flow import Flow
from fedsim.errors import RunError

if TYPE_CHECKING:
    from fedsim.api.algorithm import EventAlgorithm
    from fedsim.api.dynamics import Dynamics
    from fedsim.engine.events.clocks import Batch
    from fedsim.engine.events.cross_rank import Inbox
    from fedsim.engine.events.gradients import RowGradients
    from fedsim.engine.events.kernel import State

Reals = NDArray[np.float64]
Ints = NDArray[np.int64]


class Rules(Protocol):
    """Effects of events on the state of one node, `v [k, dim]`, in place."""

    def after(self, count: int) -> Rules:
        """Return the rules of a node that has computed `count` gradients."""
        ...

    def flow(self, v: Reals, elapsed: float) -> None:
        """Update the state after `elapsed` units of time."""
        ...

    def point(self, v: Reals) -> Reals:
        """Return the point at which the gradient is computed, `[dim]`."""
        ...

    def gradient(self, v: Reals, g: Reals, count: int) -> Reals:
        """Apply gradient number `count` of the node, g, and return the values that must be finite."""
        ...

    def message(self, v: Reals, row: int) -> Reals:
        """Return the message that the node sends, `[dim]`."""
        ...

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        """Complete an exchange over an edge, in which the node has sent `own` and received `other`."""
        ...


def play(rules: Rules, gradients: RowGradients, state: State, batch: Batch) -> int:
    """Run a batch of events. Return the first one with a value that is not finite, or -1."""
    with np.errstate(all="ignore"):
        for event, (t, i, j, edge) in enumerate(zip(*batch, strict=True)):
            if j < 0:
                is_finite = _gradient(rules, gradients, state, int(i), t)
            else:
                is_finite = _gossip(rules, state, int(i), int(j), int(edge), t)
            if not is_finite:
                return event
    return -1


class PlainHand:
    """The `fedsim.engine.events.cross_rank.LocalExecutor` that runs one event at a time."""

    def __init__(self, rules: Rules, gradients: RowGradients, state: State) -> None:
        self._rules = rules
        self._gradients = gradients
        self._state = state
        self._away = np.zeros(len(state.v), bool)
        self._sent: dict[int, Reals] = {}
        self._begun: list[int] = []

    def step(self, batch: Batch, left: Ints) -> tuple[Ints, int]:
        """Run the events in `left` that need not wait. Return the others, and the first bad event, as in `Waves`."""
        waiting = []
        busy = self._away.copy()
        first_bad = len(batch.time)
        self._begun = []
        for event in left.tolist():
            own_rows = [row for row in (int(batch.a[event]), int(batch.b[event])) if row >= 0]
            if busy[own_rows].any():
                # A node plays its events in order, so both ends now wait.
                busy[own_rows] = True
                waiting.append(event)
            elif batch.a[event] == REMOTE or batch.b[event] == REMOTE:
                self._begin(event, own_rows[0], float(batch.time[event]))
                busy[own_rows] = True
            elif not self._play(batch, event):
                first_bad = min(first_bad, event)
        return np.array(waiting, np.int64), first_bad

    def _play(self, batch: Batch, event: int) -> bool:
        i = int(batch.a[event])
        j = int(batch.b[event])
        t = float(batch.time[event])
        with np.errstate(all="ignore"):
            if j == NO_PEER:
                return _gradient(self._rules, self._gradients, self._state, i, t)
            return _gossip(self._rules, self._state, i, j, int(batch.edge[event]), t)

    def _begin(self, event: int, row: int, t: float) -> None:
        """Start an exchange with another rank. The row keeps its message, and waits until `meet` completes it."""
        _elapse(self._rules, self._state, row, t)
        self._sent[row] = _of_node(self._rules, self._state, row).message(self._state.v[row], row)
        self._away[row] = True
        self._begun.append(event)

    def sent(self, batch: Batch) -> tuple[Ints, NDArray, Ints]:
        """Return the exchanges with other ranks that the last step began, with their messages and depths."""
        events = np.array(self._begun, np.int64)
        # The end on another rank is negative, so the maximum is this rank's row.
        rows = np.maximum(batch.a[events], batch.b[events])
        if len(rows):
            messages = np.stack([self._sent[row] for row in rows.tolist()])
        else:
            messages = np.empty((0, 0))
        return events, messages, self._state.depth[rows]

    def meet(self, batch: Batch, events: Ints, inbox: Inbox, slots: Ints) -> int:
        """Complete exchanges with the messages in the `slots` of the inbox. Return the first bad event, as `step`."""
        first_bad = len(batch.time)
        for event, slot in zip(events.tolist(), slots.tolist(), strict=True):
            row = max(int(batch.a[event]), int(batch.b[event]))
            sent = self._sent.pop(row)
            received = inbox.message[slot].copy()
            rules = _of_node(self._rules, self._state, row)
            with np.errstate(all="ignore"):
                rules.gossip(self._state.v[row], sent, received, int(batch.edge[event]))
            self._state.depth[row] = max(self._state.depth[row], inbox.depth[slot]) + 1
            self._away[row] = False
            if not np.isfinite(sent - received).all():
                first_bad = min(first_bad, event)
        return first_bad


def _of_node(rules: Rules, state: State, i: int) -> Rules:
    """Return the rules with the step sizes that a node has reached."""
    return rules.after(int(state.gradients[i]))


def _elapse(rules: Rules, state: State, i: int, t: float) -> None:
    _of_node(rules, state, i).flow(state.v[i], t - state.last[i])
    state.last[i] = t


def _gradient(rules: Rules, gradients: RowGradients, state: State, i: int, t: float) -> bool:
    """Run a gradient event of row i at time t. Return whether its residual is finite."""
    _elapse(rules, state, i, t)
    rules = _of_node(rules, state, i)
    x = torch.from_numpy(rules.point(state.v[i])[None])
    g = gradients.primal(np.array([i]), x, state.gradients[i : i + 1])[0].numpy()
    e = rules.gradient(state.v[i], g, int(state.gradients[i]))
    state.gradients[i] += 1
    return bool(np.isfinite(e).all())


def _gossip(rules: Rules, state: State, i: int, j: int, edge: int, t: float) -> bool:
    """Run an exchange between rows i and j at time t. Return whether the messages' difference is finite."""
    for node in (i, j):
        _elapse(rules, state, node, t)
    rules_i = _of_node(rules, state, i)
    rules_j = _of_node(rules, state, j)
    m_i = rules_i.message(state.v[i], i)
    m_j = rules_j.message(state.v[j], j)
    rules_i.gossip(state.v[i], m_i, m_j, edge)
    rules_j.gossip(state.v[j], m_j, m_i, edge)
    state.depth[i] = state.depth[j] = max(state.depth[i], state.depth[j]) + 1
    return bool(np.isfinite(m_i - m_j).all())


class TableRules:
    """The rules of a table of coefficients. Every result is rounded to the type of the state when it is stored."""

    def __init__(self, table: Dynamics, flow: Flow, gradients: RowGradients, travels: int) -> None:
        self._t = table
        self._flow = flow
        self._gradients = gradients
        self._travels = travels
        self._jumps = table.gradient_jump.reshape(-1, table.k)
        if table.gradient_map is None:
            self._maps = None
        else:
            self._maps = table.gradient_map.reshape(-1, table.k, table.k)

    def after(self, count: int) -> Rules:
        """Return the same rules, because only the gradient events of a table depend on the count."""
        return self

    def flow(self, v: Reals, elapsed: float) -> None:
        """`v <- exp(A elapsed) v`."""
        if elapsed != 0.0 and not self._flow.still:
            v[:] = _times(self._flow.at(elapsed), self._flow.pattern, v)

    def point(self, v: Reals) -> Reals:
        """`point . v`."""
        return _weighted(self._t.point, v)

    def gradient(self, v: Reals, g: Reals, count: int) -> Reals:
        """`e = g + residual . v`; `v <- gradient_map v + gradient_jump (x) e`, with those of the node's count."""
        e = g.copy()
        part = min(count, len(self._jumps) - 1)
        _add(e, self._t.residual, v)
        if self._maps is not None:
            v[:] = _times(self._maps[part], np.ones((len(v), len(v)), bool), v)
        _jump(v, self._jumps[part], e)
        return e

    def message(self, v: Reals, row: int) -> Reals:
        """`message . v`, or `grad f_i^*(point . v)` for dual methods."""
        if not self._t.dual:
            return _weighted(self._t.message, v)
        s = torch.from_numpy(_weighted(self._t.point, v)[None])
        return self._gradients.dual(np.array([row]), s)[0].numpy()

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        """`v += (gossip_jump + edge_scale edge_jump) (x) (own - other)`."""
        jump = self._t.gossip_jump
        if self._t.edge_jump is not None and self._t.edge_scale is not None:
            jump = jump + self._t.edge_scale[edge] * self._t.edge_jump
        difference = own - other
        # Personal layers are not sent.
        difference[self._travels :] = 0.0
        _jump(v, jump, difference)


def _times(matrix: Reals, used: NDArray[np.bool_], v: Reals) -> Reals:
    """Return `matrix v`, every sum over ascending columns, without the entries that are not used."""
    out = np.empty(v.shape)
    for a, row in enumerate(matrix):
        first, *others = np.flatnonzero(used[a])
        out[a] = row[first] * v[first]
        for b in others:
            out[a] += row[b] * v[b]
    return out


def _add(out: Reals, weights: Reals, v: Reals) -> None:
    for weight, row in zip(weights, v, strict=True):
        if weight != 0.0:
            out += weight * row


def _weighted(weights: Reals, v: Reals) -> Reals:
    """Return `weights . v` in the type of `v [k, dim]`. Variables of weight 0 are not read."""
    nonzero = np.flatnonzero(weights)
    if len(nonzero) == 0:
        return np.zeros(v.shape[1], v.dtype)
    out = (weights[nonzero[0]] * v[nonzero[0]]).astype(v.dtype)
    _add(out, weights[nonzero[1:]], v[nonzero[1:]])
    return out


def _jump(v: Reals, jump: Reals, d: Reals) -> None:
    for a, factor in enumerate(jump):
        if factor != 0.0:
            v[a] += factor * d


class FunctionRules:
    """The rules of an algorithm that is defined by functions of rows."""

    def __init__(self, algorithm: EventAlgorithm, travels: int) -> None:
        self._algorithm = algorithm
        self._travels = travels

    def after(self, count: int) -> Rules:
        return FunctionRules(self._algorithm.in_round(count), self._travels)

    def flow(self, v: Reals, elapsed: float) -> None:
        if elapsed != 0.0:
            self._set(v, "flow", self._algorithm.flow(self._rows(v), torch.full((1, 1), elapsed, dtype=torch.float64)))

    def point(self, v: Reals) -> Reals:
        return self._algorithm.point(self._rows(v))[0].numpy()

    def gradient(self, v: Reals, g: Reals, count: int) -> Reals:
        number = torch.full((1, 1), count, dtype=torch.int64)
        self._set(v, "gradient", self._algorithm.gradient(self._rows(v), torch.from_numpy(g[None]), number))
        return v

    def message(self, v: Reals, row: int) -> Reals:
        """Return the algorithm's message. Raise RunError if its length differs from the counted one."""
        sent = self._algorithm.message(self._rows(v))
        if tuple(sent.shape) != (1, v.shape[1]):
            who = type(self._algorithm).__name__
            raise RunError(f"{who}.message returned shape {tuple(sent.shape)} for one node. Return (1, {v.shape[1]})")
        return sent[0].numpy().copy()

    def gossip(self, v: Reals, own: Reals, other: Reals, edge: int) -> None:
        # Personal layers are not sent, so the node sees its own in their place.
        other = np.concatenate([other[: self._travels], own[self._travels :]])
        sent = torch.from_numpy(own[None])
        received = torch.from_numpy(other[None])
        self._set(v, "gossip", self._algorithm.gossip(self._rows(v), sent, received))

    def _rows(self, v: Reals) -> dict[str, torch.Tensor]:
        return rows_by_name(self._algorithm.variables, v[None])

    def _set(self, v: Reals, function: str, new: dict[str, torch.Tensor]) -> None:
        """Write the variables that a custom function returned to `v`. They may be views of it, so they are copied."""
        refuse_missing(self._algorithm, function, new)
        values = [new[name][0].numpy().copy() for name in self._algorithm.variables]
        for a, value in enumerate(values):
            v[a] = value


def refuse_missing(algorithm: EventAlgorithm, function: str, new: dict[str, torch.Tensor]) -> None:
    """Raise RunError if the result of a custom function lacks a variable. The message names the missing ones."""
    lacking = [name for name in algorithm.variables if name not in new]
    if lacking:
        raise RunError(
            f"{type(algorithm).__name__}.{function} returned {', '.join(new) or 'nothing'} without "
            f"{', '.join(lacking)}. Return all variables, including the unchanged ones"
        )


def rows_by_name(variables: tuple[str, ...], v: Reals) -> dict[str, torch.Tensor]:
    """Return views of `v [rows, k, dim]` by variable, each `[rows, dim]`."""
    return {name: torch.from_numpy(v[:, a]) for a, name in enumerate(variables)}
