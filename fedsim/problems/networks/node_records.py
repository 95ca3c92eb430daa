"""The training records of the nodes of a network, as the rows that its gradients and losses read.

Rows are padded to the largest node, so that the result of a node does not depend on the other rows of a call. They are
only created for the nodes of a call, because a table of all nodes can be larger than the data.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Minibatch, Nodes
from fedsim.data.node_partition import HeldLists
from fedsim.data.record_lists import Parts, RecordLists


class NodeRecords:
    """The record numbers of each node, and their weights in its loss.

    Args:
        parts: record numbers of each node.
        shares: for each record, the share of its positions that have a label. With None, records have equal weights.
    """

    def __init__(self, parts: Parts, shares: NDArray[np.float64] | None = None) -> None:
        """Store the record numbers of each node. `shares` has the relative number of labels of each record."""
        self.lists = RecordLists.of(parts)
        self.shares = shares
        self._sizes = self.lists.all_sizes
        self._columns = np.arange(self._sizes.max())  # the columns of a row that is padded to the largest node

    def of(self, node: int) -> torch.Tensor:
        """Return the record numbers of a node."""
        return torch.from_numpy(self.lists[node].copy())

    def rows(
        self, nodes: Nodes, batch: Minibatch | None, by_labels: bool = True
    ) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Return the record numbers and weights `[rows, width]` of a minibatch, or of all records of these nodes.

        The padding of a row repeats its first record, with the weight 0. With `by_labels`, records are also weighted by
        `shares`, their relative numbers of labels, if these are known.
        """
        nodes = np.asarray(nodes)
        if isinstance(self.lists, HeldLists):
            self.lists.holding.require(nodes)
        sizes = self._sizes[nodes, None]
        # Without a batch, every row has the indices 0, 1, ... up to the size of the largest node.
        indices = self._columns if batch is None else batch.indices
        exists = indices < sizes  # `[rows, width]`
        indices_in_node = indices * exists  # Padding gets the index 0.
        # `lists.records` has the records of all nodes one after another. `lists.ends` has their boundaries, starting
        # with 0: for the sizes 3 and 2, it is `[0, 3, 5]`. So entry i is where node i begins.
        node_begins = self.lists.ends[nodes, None]
        record_numbers = self.lists.records[node_begins + indices_in_node]
        weights = exists / sizes if batch is None else batch.weights
        if self.shares is None or not by_labels:
            return record_numbers, weights
        return record_numbers, _reweighted_by_labels(weights, self.shares[record_numbers])


def _reweighted_by_labels(weights: NDArray[np.float64], labelled_shares: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the records' `weights [rows, width]`, changed so that every label counts equally within a row.

    A record may have many labels, such as one per token. `labelled_shares` has the share of them that are not ignored.
    For the weights `[0.5, 0.5]`:

    - The shares `[1, 0.25]` give `[0.8, 0.2]`, with the same sum as before.
    - The shares `[1, 0]` give `[1, 0.5]`. The sum grows, because a record without labels keeps its old weight.
    """
    label_weights = weights * labelled_shares
    # Scale each row back to its old sum. `tiny` avoids a division by 0 in a row without labels.
    normalisation = weights.sum(axis=1) / np.maximum(label_weights.sum(axis=1), np.finfo(np.float64).tiny)
    # A record with the weight 0 would be dropped as padding, and be missing from the statistics of batch norm. So a
    # record without labels gets its old weight back. This adds nothing to the loss, because its own loss is 0.
    return np.where(labelled_shares > 0, label_weights * normalisation[:, None], weights)
