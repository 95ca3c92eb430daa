"""Loss and accuracy of one model on many small nodes, from passes over the records of several nodes at a time.

The passes are fixed ranges of all records, so that the loss of a node does not depend on the other nodes of a call.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Nodes
from fedsim.data.record_lists import RecordLists
from fedsim.problems.held_out import count_hits
from fedsim.problems.networks.row_gradients import RowGradients
from fedsim.problems.networks.tasks import Task

MIN_RECORDS_PER_PASS = 256  # Fewer would be slow. More would leave large gaps in the heap if the layers are wide.
# Small models read more records at a time, until their intermediate results take this memory.
# With more, the records leave the CPU's cache before the first layer reads them.
PASS_BYTES = 4 << 20


class CommonPasses:
    """The passes of one model. Each one is computed on first use, and serves both loss and accuracy.

    Args:
        evaluator: computes the network.
        task: defines the right answers.
        lists: the records of all nodes.
        x, buffers: the model, on the device of the network.
    """

    def __init__(
        self, evaluator: RowGradients, task: Task, lists: RecordLists, x: torch.Tensor, buffers: torch.Tensor
    ) -> None:
        self._evaluator = evaluator
        self._task = task
        self._node_records = lists
        self._parameters = x.clone()
        self._buffers = buffers.clone()
        # The records of all nodes are cut into passes of `_pass_size` records, which start at `_pass_begins`.
        efficient_size = max(MIN_RECORDS_PER_PASS, PASS_BYTES // evaluator.record_bytes)
        self._pass_size = min(evaluator.metric_batches.size, efficient_size)
        self._record_losses = np.zeros(len(lists.records))
        self._pass_begins = np.arange(0, len(lists.records), self._pass_size)
        self._is_pass_done = np.zeros(len(self._pass_begins), bool)
        self._hits = np.zeros((len(self._pass_begins), 2), np.int64)  # right answers and labels of each pass

    def is_of(self, x: torch.Tensor, buffers: torch.Tensor) -> bool:
        """Return whether these are the passes of this model."""
        return all(map(torch.equal, (self._parameters, self._buffers), (x, buffers)))

    def losses(self, nodes: Nodes) -> NDArray[np.float64]:
        """Return the mean loss of each of these nodes. Only the passes that contain their records are computed."""
        self._run_passes(self._passes_with_records_of(nodes))
        # The records of all nodes are stored one after another. `reduceat` sums from each node's begin to the next.
        node_begins = self._node_records.ends[:-1]  # `ends` starts with 0
        sums_by_node = np.add.reduceat(self._record_losses, node_begins)
        return (sums_by_node / self._node_records.sizes)[nodes]

    def _passes_with_records_of(self, nodes: Nodes) -> NDArray[np.bool_]:
        """Return for each pass whether it contains a record of one of these nodes."""
        is_node_wanted = np.zeros(len(self._node_records), bool)
        is_node_wanted[nodes] = True
        is_record_wanted = is_node_wanted.repeat(self._node_records.sizes)
        return np.logical_or.reduceat(is_record_wanted, self._pass_begins)

    def hits(self, is_own: NDArray[np.bool_]) -> NDArray[np.int64]:
        """Return the numbers of right answers and of labels in the passes that start at the nodes of a mask `[n]`."""
        is_wanted = is_own[self._node_records.ends.searchsorted(self._pass_begins, side="right") - 1]
        self._run_passes(is_wanted)
        return self._hits[is_wanted].sum(axis=0)

    @torch.no_grad()
    def _run_passes(self, is_wanted: NDArray[np.bool_]) -> None:
        """Run the wanted passes that have not run yet, store their losses, and count their correct predictions."""
        for k in np.flatnonzero(is_wanted & ~self._is_pass_done):
            chunk = slice(k * self._pass_size, (k + 1) * self._pass_size)
            with self._evaluator.evaluating(self._parameters, self._buffers, node=None):
                records = torch.from_numpy(self._node_records.records[chunk]).to(self._parameters.device)
                losses, outputs, labels = self._evaluator.evaluate_records(records)
            self._record_losses[chunk] = losses.numpy(force=True)
            if self._task.has_accuracy:
                self._hits[k] = self._count_correct(losses, outputs, labels)
            self._is_pass_done[k] = True

    def _count_correct(self, losses: torch.Tensor, outputs: Any, labels: Any) -> tuple[int, int]:
        """Return the numbers of correct predictions and of labels in one pass."""
        assert self._task.rule is not None
        outputs, labels = self._task.prepare_for_scores(outputs, labels)
        classes = self._task.rule(outputs, labels)
        has_diverged = math.isnan(losses.mean())
        return count_hits(classes.numpy(force=True), labels.numpy(force=True), has_diverged)
