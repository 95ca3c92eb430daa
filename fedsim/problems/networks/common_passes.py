"""Loss and accuracy of one model on many small nodes, from passes over the records of several nodes at a time.

The passes are fixed ranges of all records, so that the loss of a node does not depend on the other nodes of a call.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Nodes
from fedsim.data.record_lists import RecordLists
from fedsim.problems.held_out import hits_of
from fedsim.problems.networks.row_gradients import RowGradients
from fedsim.problems.networks.steps import Outcome
from fedsim.problems.networks.tasks import Answers, Task

RECORDS = 1024  # records of a pass


class CommonPasses:
    """The passes of one model. Each one is computed on first use, and serves both loss and accuracy.

    Args:
        rows: computes the network.
        task: defines the right answers.
        lists: the records of all nodes.
        x, buffers: the model, on the device of the network.
    """

    def __init__(
        self, rows: RowGradients, task: Task, lists: RecordLists, x: torch.Tensor, buffers: torch.Tensor
    ) -> None:
        """Prepare to evaluate the model `(x, buffers)` in forward passes over fixed ranges of all records.

        `rows` is the object that runs the network. `_is_known` marks the passes that are already computed.
        """
        self._rows = rows
        self._task = task
        self._lists = lists
        self._model = x.clone(), buffers.clone()
        # The records of all nodes are cut into passes of `_size` records, which start at `_begins`.
        self._size = min(rows.evaluation_size, RECORDS)
        self._losses = np.zeros(len(lists.records))
        self._begins = np.arange(0, len(lists.records), self._size)
        self._is_known = np.zeros(len(self._begins), bool)
        # The numbers of right answers and of all labels, added up over the passes that are computed so far.
        self._hits = np.zeros(2, np.int64)

    def is_of(self, x: torch.Tensor, buffers: torch.Tensor) -> bool:
        """Return whether these are the passes of this model."""
        return all(map(torch.equal, self._model, (x, buffers)))

    def losses(self, nodes: Nodes) -> NDArray[np.float64]:
        """Return the mean loss of each of these nodes."""
        lists = self._lists
        is_wanted = np.zeros(len(lists), bool)
        is_wanted[nodes] = True
        # A pass is needed if any of its records belongs to a wanted node.
        is_pass_wanted = np.logical_or.reduceat(is_wanted.repeat(lists.sizes), self._begins)
        self._compute(is_pass_wanted)
        sums_by_node = np.add.reduceat(self._losses, lists.ends[:-1])
        return (sums_by_node / lists.sizes)[nodes]

    def hits(self) -> tuple[int, int]:
        """Return the number of right answers on the records of all nodes, and that of all labels."""
        self._compute(np.ones_like(self._is_known))
        return int(self._hits[0]), int(self._hits[1])

    @torch.no_grad()
    def _compute(self, is_wanted: NDArray[np.bool_]) -> None:
        """Run the forward passes that `is_wanted [passes]` marks, unless they are known already.

        Pass k evaluates the k-th range of `_size` records. It stores their losses, and adds to the two counts in the
        array `_hits`: right answers and labels.
        """
        evaluator = self._rows
        x, buffers = self._model
        for number in np.flatnonzero(is_wanted & ~self._is_known):
            part = slice(number * self._size, (number + 1) * self._size)
            with evaluator.evaluating(x, buffers, None):
                losses, outputs, labels = evaluator.of_records(torch.from_numpy(self._lists.records[part]).to(x.device))
            self._losses[part] = losses.numpy(force=True)
            if self._task.has_accuracy:
                answers = Answers(self._task)
                answers.add(Outcome(losses.mean(), outputs, labels, len(losses)))
                self._hits += hits_of(answers.predictions())
            self._is_known[number] = True
