"""Problem in which a single node has the records of all nodes.

Its objective is that of the whole problem, `sum_i p_i f_i`, in which a record of node i has the weight `p_i / m_i`. So
a method that trains on the pooled records converges to the same minimiser as a federated one.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from fedsim.api.problem import Matrix, Minibatch, Nodes, Pass, Problem, Training
from fedsim.problems.networks.module import ModuleProblem

BYTES = 64 << 20  # memory for the gradients of the nodes that are computed at the same time


class Pooled(Problem):
    """A problem with a single node that has all records of another problem.

    The records are numbered in the order of the nodes, starting with those of node 0.

    Args:
        problem: the problem with all nodes.
    """

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self.kind = problem.kind
        self.n = 1
        self.dim = problem.dim
        self.records = np.array([problem.records.sum()])
        self.box = problem.box
        self.notes = problem.notes
        self.block_bytes = problem.block_bytes
        self.rows_alone = problem.rows_alone
        self.trains = problem.trains
        self.counts_draws = problem.counts_draws
        self.node_states = problem.node_states
        self.buffers = problem.buffers
        self.initial_buffers = problem.initial_buffers
        self.skipped_tensors = problem.skipped_tensors
        self.skips_vary = problem.skips_vary
        self._shares = problem.shares / problem.shares.sum()
        self._ends = np.cumsum(problem.records)
        # Networks may use statistics of the whole batch, and are much faster on a batch than on single records.
        if isinstance(problem, ModuleProblem):
            self._network = problem.on_one_node()
        else:
            self._network = None
        # Weight of each record relative to the mean weight. It is 1 if all records have the same weight.
        if isinstance(problem, ModuleProblem):
            amounts = problem.amounts
        else:
            amounts = problem.records.astype(np.float64)
        weight_by_node = self._shares * amounts.sum() / np.where(amounts > 0, amounts, 1.0)
        self._weights = np.repeat(weight_by_node, problem.records)

    @property
    def dtype(self) -> torch.dtype:
        return self._problem.dtype

    @property
    def trains_on_one(self) -> bool:
        return self._problem.trains_on_one

    @property
    def tensor_sizes(self) -> list[int]:
        return self._problem.tensor_sizes

    @property
    def tensor_names(self) -> list[str]:
        return self._problem.tensor_names

    def take_pass(self) -> Pass:
        return self._problem.take_pass()

    @property
    def hidden_matrices(self) -> list[Matrix]:
        return self._problem.hidden_matrices

    @property
    def biases(self) -> list[tuple[int, int]]:
        return self._problem.biases

    def inside(self, x: torch.Tensor) -> torch.Tensor:
        return self._problem.inside(x)

    def gradient(
        self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None, training: Training | None = None
    ) -> torch.Tensor:
        if self._network is not None:
            return self._network.gradient(x, nodes, self._weighted(batch, len(nodes)), training)
        return torch.cat([self._mean_gradient(row[None], batch, place) for place, row in enumerate(x)])

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        everybody = np.arange(self._problem.n)
        # The losses of the nodes contain their scales, which the shares must not apply a second time.
        shares = torch.from_numpy(self._shares / self._problem.scale.clip(min=np.finfo(float).tiny))
        rows = x.expand(len(nodes), -1)
        return torch.stack([(self._problem.loss(row[None], everybody).double() * shares).sum() for row in rows])

    def _weighted(self, batch: Minibatch | None, rows: int) -> Minibatch:
        """Return a minibatch, by default of all records, in which records have their weights in the objective."""
        if batch is None:
            total = int(self.records[0])
            indices = np.broadcast_to(np.arange(total), (rows, total))
            return Minibatch(indices.copy(), np.broadcast_to(self._weights / total, (rows, total)).copy())
        return Minibatch(batch.indices, batch.weights * self._weights[batch.indices], batch.draws)

    def _mean_gradient(self, x: torch.Tensor, batch: Minibatch | None, row: int) -> torch.Tensor:
        """Return the gradient at one point, added up over the nodes in ascending order."""
        if batch is None:
            nodes = np.arange(self._problem.n)
            shares = self._shares
            node_batches = None
        else:
            nodes, shares, node_batches = self._of_nodes(batch.indices[row], batch.weights[row])
        scales = self._problem.scale[nodes]
        factors = torch.from_numpy(shares / np.where(scales > 0, scales, 1.0)).to(x)[:, None]
        total = torch.zeros_like(x)
        nodes_at_once = max(1, BYTES // (x.numel() * x.element_size()))
        for begin in range(0, len(nodes), nodes_at_once):
            chosen = np.arange(begin, min(begin + nodes_at_once, len(nodes)))
            chunk_batch: Any = None if node_batches is None else node_batches.of(chosen)
            points = x.expand(len(chosen), -1).contiguous()
            total += (self._problem.gradient(points, nodes[chosen], chunk_batch) * factors[chosen]).sum(
                dim=0, keepdim=True
            )
        return total

    def _of_nodes(self, indices: Any, weights: Any) -> tuple[Nodes, Any, Minibatch]:
        """Return the nodes whose records a batch contains, the weights of these nodes, and their minibatches.

        The weights within the minibatch of a node add up to 1, so that a penalty in the objective counts only once.
        """
        used = np.flatnonzero(weights)
        indices = indices[used]
        weights = weights[used] * self._weights[indices]
        # Sort the records, so that those of each node are adjacent.
        order = np.argsort(indices, kind="stable")
        indices = indices[order]
        weights = weights[order]
        owners = np.searchsorted(self._ends, indices, side="right")
        nodes, node_begins, counts = np.unique(owners, return_index=True, return_counts=True)
        if len(node_begins):
            totals = np.add.reduceat(weights, node_begins)
        else:
            totals = np.zeros(0)
        # The minibatches are `[nodes, largest count]`, padded with the weight 0. Their indices count within a node.
        shape = len(nodes), int(counts.max(initial=1))
        is_filled = np.arange(shape[1]) < counts[:, None]
        local_indices = np.zeros(shape, np.int64)
        local_weights = np.zeros(shape)
        first_records = self._ends[nodes] - self._problem.records[nodes]
        local_indices[is_filled] = indices - np.repeat(first_records, counts)
        local_weights[is_filled] = weights / np.repeat(totals, counts)
        return nodes, totals, Minibatch(local_indices, local_weights)
