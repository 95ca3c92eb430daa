"""Clipped gradients of single records, from which private algorithms compute their releases."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import RecordGradients, RecordsOfManyNodes
from fedsim.api.privacy import Clip
from fedsim.errors import Unsupported
from fedsim.privacy.clipping import clipped_sum, clipped_sums

if TYPE_CHECKING:
    from fedsim.engine.block import Block

SMALL_NODE = 1 << 14
"""Largest product of records and parameters at which a node shares a call with others. Matrix products win above it."""
ENTRIES_PER_CALL = 1 << 17


def _required_record_gradients(oracle: Block) -> RecordGradients:
    """Return the problem's gradients of single records. Raise Unsupported if it has none."""
    if oracle.record_gradients is None:
        raise Unsupported(
            f"problem {oracle.problem.kind!r} has no gradients of single records, which clipping needs. Use logistic,"
            " multinomial, least_squares, ridge, module or shared_curvature"
        )
    return oracle.record_gradients


def clipped_means(
    oracle: Block,
    x: torch.Tensor,
    clip: Clip,
    before: torch.Tensor | None,
    weights: NDArray[np.float64] | None,
    computing_nodes: NDArray[np.bool_] | None,
) -> torch.Tensor:
    """Return every node's mean of clipped gradients of single records, `[nodes, dim]`, at the points `x [nodes, dim]`.

    Terms of the objective that do not depend on a record (l2) are left out.

    Args:
        clip: how to clip. `clip.radius` may have a separate radius for each node of the block, `[nodes, 1]`.
        before: `[nodes, dim]`; if given, differences of gradients between `x` and `before` are clipped.
        weights: the weight of each record in its node's mean, `[nodes, most records of a node]`. Records of weight 0
            are skipped. None: all records of a node have the same weight.
        computing_nodes: a mask of the nodes that compute, by their number in the whole problem. None: all compute.

    Raises:
        Unsupported: the problem has no gradients of single records.
    """
    gradients = _required_record_gradients(oracle)
    evaluations = 1 if before is None else 2  # A difference needs each record's gradient at two points.
    rows = np.arange(len(x)) if computing_nodes is None else np.flatnonzero(computing_nodes[oracle.nodes])
    n_records = oracle.records[rows] if weights is None else np.count_nonzero(weights, axis=1)[rows]

    def weights_of(some_rows: NDArray[np.int64]) -> NDArray[np.float64]:
        return _equal_weights(oracle.records[some_rows]) if weights is None else weights[some_rows]

    means = torch.zeros_like(x)
    with oracle.computing(evaluations * len(rows)):
        # The two ways round differently. So the choice depends only on a node's own size, and not on its block.
        is_small = np.zeros(len(rows), bool)
        if isinstance(gradients, RecordsOfManyNodes) and x.is_cpu and x.dtype in (torch.float32, torch.float64):
            entries = n_records * x.shape[1]
            is_small = (entries > 0) & (entries <= SMALL_NODE)
            for group in _groups(rows[is_small], entries[is_small]):
                radius = clip.radius[group] if isinstance(clip.radius, torch.Tensor) else clip.radius
                earlier = None if before is None else before[group]
                means[group] = clipped_sums(
                    gradients, oracle.nodes[group], weights_of(group), x[group], replace(clip, radius=radius), earlier
                )
        for row in rows[~is_small].tolist():
            [record_weights] = weights_of(np.array([row]))
            used = np.flatnonzero(record_weights)
            earlier = None if before is None else before[row]
            node = int(oracle.nodes[row])
            means[row] = clipped_sum(gradients, node, used, record_weights[used], x[row], clip.of_row(row), earlier)
    if len(rows):
        samples = evaluations * n_records
        # `passes` and `records` determine the simulated time. `gradients` and `samples` are the costs that are counted.
        oracle.spend(rows, passes=evaluations, records=samples, gradients=evaluations, samples=samples)
    return means


def _equal_weights(n_records: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the weights of a plain mean for nodes with these numbers of records, `[nodes, most records]`."""
    return (np.arange(n_records.max()) < n_records[:, None]) / n_records[:, None]


def _groups(rows: NDArray[np.int64], entries: NDArray[np.int64]) -> list[NDArray[np.int64]]:
    """Split the rows into groups whose gradients have about `ENTRIES_PER_CALL` entries together."""
    group_of_row = np.cumsum(entries) // ENTRIES_PER_CALL
    return np.split(rows, np.flatnonzero(np.diff(group_of_row)) + 1) if len(rows) else []
