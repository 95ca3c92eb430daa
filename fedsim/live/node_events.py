"""Compiled functions for the events of a node. Live runs and their replays use them, so the results are identical."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.engine.events.kernel import (
    Scratch,
    State,
    Table,
    advance_row_to_time,
    apply,
    finish_remote_exchange,
    read,
    start_remote_exchange,
)
from fedsim.system.kernels import njit

if TYPE_CHECKING:
    from fedsim.engine.events.gradients import RowGradients

READ = 0
APPLY = 1
OFFER = 2
ACCEPT = 3
ANSWER = 4
"""Kinds of entries in a trace: for gradients, read the point and apply the result. An exchange has the other three."""


@dataclass(frozen=True, eq=False)
class Moves:
    """The state of a process's rows, and the events that change it.

    `state.v` is flat. `messages [rows * dim]` stores the last message of each row, for edges without separate memory.
    """

    state: State
    table: Table
    scratch: Scratch
    messages: NDArray

    def read(self, row: int, t: float) -> NDArray:
        """Update a row to the time t, and return the point of its next gradient, `[dim]`."""
        point = np.empty_like(self.scratch.x)
        # The kernel writes the point to the field `x` of its working memory.
        _read(self.state, self.table, self.scratch._replace(x=point), row, t)
        return point

    def apply(self, row: int, t: float, gradient: NDArray) -> bool:
        """Update a row to the time t, and apply a gradient. Return whether the update is finite."""
        # This only copies the gradient if it has another type, or is not contiguous (C) or not writable (W).
        writable = np.require(gradient, self.state.v.dtype, requirements=["C", "W"])
        # If `table.residual` is not 0, the kernel adds to the gradient in place. The caller's array must not change.
        if writable is gradient and self.table.residual.any():
            writable = gradient.copy()
        # The kernel reads the gradient from the field `g` of its working memory.
        scratch_with_gradient = self.scratch._replace(g=writable)
        return _apply(self.state, self.table, scratch_with_gradient, row, t)

    def message(self, row: int) -> NDArray:
        """Return the part of `messages` that belongs to a row, `[dim]`."""
        dim = len(self.scratch.x)
        return self.messages[row * dim : (row + 1) * dim]

    def write_message(self, row: int, t: float, m: NDArray) -> int:
        """Update a row to the time t, write its message to `m [dim]`, and return its depth.

        The depth is the length of the longest chain of exchanges that led to the row's state.
        """
        _write_message(self.state, self.table, self.scratch, row, t, m)
        return int(self.state.depth[row])

    def finish_exchange(
        self, row: int, t: float, edge: int, first: bool, own: NDArray, theirs: NDArray, depth: int
    ) -> bool:
        """Update a row to the time t, and complete an exchange. Return whether the change of the row is finite.

        Args:
            row, t: the row and the time.
            edge: number of the edge.
            first: whether the row is the first node of the edge.
            own, theirs: messages of the row and of the other node, `[dim]`.
            depth: length of the longest chain of exchanges that led to the other node's message.
        """
        return _finish_exchange(self.state, self.table, self.scratch, row, t, edge, first, own, theirs, depth)


@njit(cache=True, error_model="numpy", nogil=True, _nrt=False)
def _read(state, table, scratch, i, t):  # pragma: no cover - compiled
    read(state, table, scratch, i, t)


@njit(cache=True, error_model="numpy", nogil=True, _nrt=False)
def _apply(state, table, scratch, i, t):  # pragma: no cover - compiled
    advance_row_to_time(state, table, scratch, i, t)
    return apply(state, table, scratch, i)


@njit(cache=True, error_model="numpy", nogil=True, _nrt=False)
def _write_message(state, table, scratch, i, t, m):  # pragma: no cover - compiled
    """Update row i to the time t, and write its message to `m [dim]`, from the offset 0."""
    start_remote_exchange(state, table, scratch, i, t, m, 0)


@njit(cache=True, error_model="numpy", nogil=True, _nrt=False)
def _finish_exchange(
    state, table, scratch, row, t, edge, is_first_end, own_message, other_message, other_depth
):  # pragma: no cover - compiled
    """Update a row to the time t, and then from both messages of an exchange. Return whether the change is finite."""
    advance_row_to_time(state, table, scratch, row, t)
    return finish_remote_exchange(
        state,
        table,
        scratch,
        row,
        edge,
        1.0 if is_first_end else -1.0,  # tells the kernel which of the edge's two nodes this row is
        own_message,
        0,  # The message starts at index 0 of this array.
        other_message,
        0,  # So does this one.
        other_depth,  # the length of the longest chain of exchanges that led to `other_message`
    )


def gradient_of(gradients: RowGradients, row: int, point: NDArray, moves: Moves) -> NDArray:
    """Return the gradient `[dim]` of one row at `point [dim]`, on the row's next minibatch.

    Args:
        gradients: the object that computes gradients.
        moves: its state counts the gradients that each row has applied. This count determines the next minibatch.
    """
    # `primal` computes ordinary gradients, as opposed to dual ones. It takes a list of rows, which has one entry here.
    rows = np.array([row])
    points = torch.from_numpy(point[None])  # `[1, dim]`
    counts = moves.state.gradients[row : row + 1]  # `[1]`
    return gradients.primal(rows, points, counts)[0].numpy()
