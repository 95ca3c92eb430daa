"""The interface between `fedsim.Optimizer` and the engine that runs its method."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.columns import Counts
from fedsim.engine.sums import total
from fedsim.parallel.collectives import compute_on_root

if TYPE_CHECKING:
    from fedsim.training.job import Job
    from fedsim.training.methods import Method
    from fedsim.training.model import Gradient
    from fedsim.training.objective import GradientRequest

COUNTS = ("gradients", "messages", "bytes", "bytes_up", "bytes_down")


class Driver(Protocol):
    """Runs a method on one rank. Only the user's thread calls it.

    Attributes:
        request: the point at which the method needs its next gradient.
        wire_bytes: the bytes that this process has sent for the method.
    """

    request: GradientRequest
    wire_bytes: int

    @property
    def time(self) -> float:
        """The progress of the method that `save` returns. It is the same on all ranks."""
        ...

    @property
    def round(self) -> int:
        """Number of complete rounds."""
        ...

    @property
    def counts(self) -> dict[str, int]:
        """The `COUNTS` of this node in complete rounds."""
        ...

    @property
    def n_unsaved_gradients(self) -> int:
        """Number of gradients since the last complete round, which `output` and `save` lack."""
        ...

    def answer(self, gradient: list[Gradient]) -> None:
        """Take the gradient out of the list, and continue the method to its next request."""
        ...

    def batches(self, loader: Any) -> Iterator[Any]:
        """Yield the batches of an epoch. All ranks call this."""
        ...

    def output(self) -> torch.Tensor:
        """Return the output model of this node after the last complete round, with its statistics, on the CPU."""
        ...

    def server(self) -> torch.Tensor | None:
        """Return the server's model in the same form, if the method has one in addition to personal models."""
        ...

    def save(self) -> dict[str, NDArray]:
        """Return the state of this node, without communication."""
        ...

    def load(self, saved: dict[str, NDArray]) -> None:
        """Continue from the result of `save`. All ranks call this."""
        ...

    def close(self) -> None:
        """End the threads of the method."""
        ...


def own_counts(counts: Counts) -> dict[str, int]:
    """Return the counts that describe a single node."""
    return {name: int(count) for name, count in counts.as_dict().items() if name in COUNTS}


def _is_same_on_all_ranks(values: torch.Tensor, method: Method) -> bool:
    """Return whether all ranks have the same values, by comparing their hashes. All ranks must call this."""
    digest = hashlib.sha256(values.contiguous().numpy().data).digest()
    return len(set(method.layout.transport.gather_objects(digest))) == 1


def averaged(row: torch.Tensor, method: Method, weight: float = 1.0) -> torch.Tensor:
    """Return the mean of all ranks' models, but keep this rank's personal layers. All ranks call this.

    `row [dim + buffers]` is this rank's model: its parameters, followed by its running statistics (the buffers).
    The mean of all ranks' `weight` is 1.
    """
    mean = row.clone()
    for shared in _shared_columns(row, method):
        # Clients of a server already have the same model, which a slow link need not carry again.
        if not _is_same_on_all_ranks(row[shared], method):
            mean[shared] = total(weight * row[None, shared], method.layout) / method.problem.n
    return mean


def robustly_averaged(row: torch.Tensor, start: torch.Tensor, rule: Any, method: Method, job: Job) -> torch.Tensor:
    """Return `averaged` for a robust `rule`, which combines the changes since the round's `start`."""
    shared = torch.cat([torch.arange(len(row))[columns] for columns in _shared_columns(row, method)])
    changes = job.collect("optimizer.eval()", (row - start)[shared].numpy(), receives=job.transport.rank == 0)
    combined = compute_on_root(lambda: {"change": rule(torch.from_numpy(np.stack(changes or ())), None)}, job.transport)
    return row.index_copy(0, shared, start[shared] + combined["change"])


def _shared_columns(row: torch.Tensor, method: Method) -> tuple[slice, slice]:
    """Return the shared parameters and buffers. The personal tensors are at the end of both."""
    problem = method.problem
    return slice(problem.dim - problem.local_dim), slice(problem.dim, len(row) - problem.local_buffers)
