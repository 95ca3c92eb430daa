"""The problem and the oracle through which a method sees the user's loop. They only give gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Draws, Sampling
from fedsim.api.problem import Matrix, Minibatch, Nodes, Pass, Problem, Training
from fedsim.engine.oracle import BlockOracle
from fedsim.errors import Unsupported

if TYPE_CHECKING:
    from fedsim.training.model import Gradient, LoopModel

IDLE_NODES = "rounds in which some nodes compute nothing"
FUNCTION_VALUES = "function values"
OTHER_LOSSES = "other losses or forward passes"
SECOND_ORDER = "Hessians, dual gradients or exact solutions of local problems"
SINGLE_RECORDS = "gradients of single records, or of all records in addition to those of batches"


def cannot_give(needs: str, method: str = "this method") -> Unsupported:
    """Return the error for a method that needs more than the gradients of batches."""
    return Unsupported(
        f"algorithm: {method} needs {needs}, but a training loop gives the gradient of one batch after another on every"
        " node. Choose another method, or use fedsim.run"
    )


class GradientRequest(NamedTuple):
    """The request of a method for a gradient.

    Attributes:
        point: the parameters, `[dim]`.
        statistics: the running statistics, `[buffers]`, or None if the model has none.
        batch: the number of a batch that the method may use several times, or None for the next one.
    """

    point: torch.Tensor
    statistics: torch.Tensor | None
    batch: int | None


def _batch_number(batch: Minibatch | None) -> int | None:
    """Return the number of the loop's batch that a minibatch stands for. It is stored in place of record indices."""
    return None if batch is None else int(batch.indices[0, 0])


class LoopProblem(Problem):
    """The objective that only the user's loop knows.

    Args:
        model: the user's model.
        records: int64 `[n]`, number of records of each node.
        is_weighted: whether each node's loss is weighted by its number of records.
        L, mu: smoothness and strong convexity of every node's objective, or None.

    Attributes:
        ask: returns the gradient for a request. The driver of the method sets it.
        is_sampled: whether the method has a `batch`, so that a gradient without one means all records.
        batches: number of batches that the method has sampled.
        common_row: the node's version of the common model while its personal model trains, or else None.
    """

    kind = "training loop"
    common_start = True
    own_start = _is_users_network = True
    rows_alone = True
    skips_vary = True  # Any step of the loop may leave out a tensor.

    ask: Callable[[GradientRequest], Gradient]
    common_row: torch.Tensor | None = None

    def __init__(
        self, model: LoopModel, records: NDArray[np.int64], is_weighted: bool, L: float | None, mu: float | None
    ) -> None:
        """Describe the user's model as a problem. `records` has the number of records of each node.

        With `is_weighted`, each node's loss is weighted by that number. `L` and `mu` are the constants of smoothness
        and strong convexity, if known.
        """
        self._layout = model.layout
        self._dtype = model.dtype
        self.n = len(records)
        self.records = records
        self.dim = model.layout.dim
        n_running_statistics = model.layout.buffers
        has_running_statistics = bool(n_running_statistics)
        self.buffers = n_running_statistics
        self.local_dim = model.layout.local_dim
        self.local_buffers = model.layout.local_buffers
        # For the engine, `trains` means that `gradient` needs a `Training`, the object that carries the statistics.
        self.trains = has_running_statistics
        self.initial_buffers = model.statistics() if has_running_statistics else None
        if is_weighted:
            self.scale = self.n * records / records.sum()
        self.L = None if L is None else np.full(self.n, float(L))
        self.mu = None if mu is None else np.full(self.n, float(mu))
        self.is_sampled = False  # It is set later, if the method has a `batch`.
        self.batches = 0  # how many batches the method has sampled so far
        self._last_pass = Pass()  # which tensors got no gradient in the last backward pass

    @property
    def dtype(self) -> torch.dtype:
        return self._dtype

    @property
    def tensor_sizes(self) -> list[int]:
        return self._layout.sizes

    @property
    def tensor_names(self) -> list[str]:
        return self._layout.names

    @property
    def hidden_matrices(self) -> list[Matrix]:
        return self._layout.hidden_matrices()

    @property
    def biases(self) -> list[tuple[int, int]]:
        return self._layout.biases()

    def mask(self, patterns: Sequence[str], key: str = "mask") -> torch.Tensor:
        return self._layout.mask(patterns, key)

    def gradient(
        self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None, training: Training | None = None
    ) -> torch.Tensor:
        """Return the gradient `[1, dim]` at the single row of x. `ask` waits until the user's loop has computed it.

        `training.buffers` has the running statistics of the norm layers, and is replaced by their new values.
        """
        # If a method that samples batches gives none, it wants the gradient of all records, which a loop cannot give.
        if batch is None and self.is_sampled:
            raise cannot_give(SINGLE_RECORDS)
        # This process has a single node, so each argument and the result have a single row.
        statistics = None if training is None else training.buffers[0]
        answer = self.ask(GradientRequest(point=x[0].detach(), statistics=statistics, batch=_batch_number(batch)))
        if training is not None:
            training.buffers = answer.statistics[None]
        self._note_missing_gradients(answer, nodes)
        node_weight = float(self.scale[nodes[0]])  # 1, unless nodes are weighted by their numbers of records
        if node_weight != 1:
            answer.values.mul_(node_weight)
        return answer.values[None]

    def _note_missing_gradients(self, gradient: Gradient, nodes: Nodes) -> None:
        """Remember for `take_pass` which tensors got no gradient in this backward pass."""
        # For each such tensor, a `Pass` lists the rows that lack it. The only row is 0.
        rows_by_missing_tensor = dict.fromkeys(gradient.missing, (0,))
        self._last_pass = Pass(change=None, missing=rows_by_missing_tensor, nodes=nodes)

    def take_pass(self) -> Pass:
        last = self._last_pass
        self._last_pass = Pass()
        return last

    def loss(self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None) -> NoReturn:
        raise cannot_give(FUNCTION_VALUES)

    def local_prox(self, v: torch.Tensor, step: torch.Tensor, nodes: Nodes) -> NoReturn:
        raise cannot_give(SECOND_ORDER)

    def _needs_network_error(self, key: str) -> Unsupported:
        return cannot_give(OTHER_LOSSES)


class LoopOracle(BlockOracle):
    """The oracle of the single node of a process.

    The user's loader has the data. So the method only gets a serial number in place of each batch.
    """

    problem: LoopProblem  # pyright: ignore[reportIncompatibleVariableOverride]

    def sample(self, sampling: Sampling | None, rng: Draws | None = None) -> Minibatch:
        """Return a placeholder for the loader's next batch: one record, whose index is the number of the batch."""
        self.problem.batches += 1
        return Minibatch(np.full((1, 1), self.problem.batches), np.ones((1, 1)))

    def gradient(
        self,
        x: torch.Tensor,
        batch: Sampling | Minibatch | None = None,
        rng: Draws | None = None,
        rows: NDArray[np.bool_] | None = None,
        **loss: Any,
    ) -> torch.Tensor:
        """Return the node's gradient at x, as the base class does.

        `rows` is a mask of the nodes that should compute (None: all). A training loop cannot skip a gradient, so a mask
        that leaves this node idle raises an error.
        """
        if rows is not None and not rows.all():
            raise cannot_give(IDLE_NODES)
        return super().gradient(x, batch, rng, **loss)

    def show_common_models(self, x: torch.Tensor) -> None:
        self.problem.common_row = self.whole(x)[0]

    def delegate(self, work: Any, x: torch.Tensor, metrics: Sequence[str] = ()) -> NoReturn:
        raise cannot_give(OTHER_LOSSES)
