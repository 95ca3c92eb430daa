"""Clipped gradients of single records, from which private algorithms compute their releases."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.privacy import Clip
from fedsim.errors import Unsupported
from fedsim.privacy.clipping import clipped_sum

if TYPE_CHECKING:
    from fedsim.api.per_record import RecordGradients
    from fedsim.engine.block import Block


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
    means = torch.zeros_like(x)
    for row, node in enumerate(oracle.nodes.tolist()):
        if computing_nodes is not None and not computing_nodes[node]:
            continue
        record_weights = _equal_weights(oracle.records[row]) if weights is None else weights[row]
        used_records = np.flatnonzero(record_weights)
        earlier_point = None if before is None else before[row]
        with oracle.computing(evaluations):
            means[row] = clipped_sum(
                gradients, node, used_records, record_weights[used_records], x[row], clip.of_row(row), earlier_point
            )
        _count_gradients(oracle, row, evaluations, n_records=len(used_records))
    return means


def _equal_weights(n_records: int) -> NDArray[np.float64]:
    return np.full(n_records, 1.0 / n_records)


def _count_gradients(oracle: Block, row: int, evaluations: int, n_records: int) -> None:
    """Count the work of the node in `row`, which has computed `evaluations` gradients of `n_records` records each."""
    samples = np.array([evaluations * n_records])
    # `passes` and `records` determine the simulated time. `gradients` and `samples` are the costs that are counted.
    oracle.spend(slice(row, row + 1), passes=evaluations, records=samples, gradients=evaluations, samples=samples)
