"""Gradients of single records, for private methods. A record's gradient is that of the step on a batch of one."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import grad, vmap
from torch.utils._pytree import tree_flatten, tree_unflatten

from fedsim.api.per_record import CHUNK_BYTES, Explicit, Gradients, RecordGradients
from fedsim.errors import Unsupported
from fedsim.problems.networks.comparison import STEP, close
from fedsim.problems.networks.loop import Loop
from fedsim.problems.networks.losses import FAILURES
from fedsim.problems.networks.node_records import NodeRecords
from fedsim.system.generators import seeded, states

NOISE_SCALE = 0.1  # noise on the initial parameters, because layers that start at 0 would hide the layers before them


class PlainRecords:
    """Gradients of single records by `backward()`, one record after another.

    Args:
        loop: the gradients of the network.
        table: record numbers of each node.
    """

    def __init__(self, loop: Loop, table: NodeRecords) -> None:
        self.loop = loop
        self.table = table
        self.chunk = max(1, CHUNK_BYTES // loop.layout.initial.nbytes)

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> Explicit:
        """Return the gradients of these records."""
        with _without_random_numbers():
            return Explicit(self._gradients(self.table.of(node)[records], x), self.loop.layout.layer_sizes)

    def _gradients(self, places: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """Return the gradients `[m, dim]` at x of the m records with the numbers `places`, one after another."""
        gradients = x.new_empty(len(places), len(x))
        for row, place in zip(gradients, places, strict=True):
            row.copy_(self.loop.of_record(x, place))
        return gradients


def _stack_leaves(batches: list[Any]) -> tuple[list[torch.Tensor | None], Any]:
    """Stack the corresponding tensors of nested batches. Return the stacks and the structure that all batches have."""
    leaves_by_batch, structures = zip(*map(tree_flatten, batches), strict=True)
    are_tensors = all(isinstance(leaf, torch.Tensor | None) for leaves in leaves_by_batch for leaf in leaves)
    if not are_tensors or any(structure != structures[0] for structure in structures):
        raise ValueError("the records have different forms")
    stacks = [None if leaves[0] is None else torch.stack(leaves) for leaves in zip(*leaves_by_batch, strict=True)]
    return stacks, structures[0]


class MappedRecords(PlainRecords):
    """Gradients of batches of one record by `vmap`, or by the loop for records on which `vmap` fails.

    `vmap` raises an error if a step looks at the values of a record, so it runs the same code for all of them.
    """

    def _gradients(self, places: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        with suppress(*FAILURES), warnings.catch_warnings(action="ignore"):
            return self.mapped(places, x)
        return super()._gradients(places, x)

    def mapped(self, places: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """Return the gradients `[m, dim]` by `vmap`.

        Raises:
            ValueError: the records do not consist of tensors of the same shapes.
        """
        loop = self.loop
        stacks, structure = _stack_leaves([loop.feed(place) for place in places.split(1)])

        def loss(point: torch.Tensor, leaves: list[Any]) -> torch.Tensor:
            inputs, labels = tree_unflatten(leaves, structure)
            return loop.step.loss_at(loop.layout.named(point), inputs, labels)

        record_axes = [None if stack is None else 0 for stack in stacks]
        loop.layout.load(x, loop.layout.initial_buffers)
        with loop.in_state({}):
            return vmap(grad(loss), in_dims=(None, record_axes), randomness="error")(x.clone(), stacks)


@contextmanager
def _without_random_numbers() -> Iterator[None]:
    """Raise Unsupported if the code in this context uses random numbers."""
    with seeded(0):
        before = states()
        yield
        if states() != before:
            raise Unsupported(
                "problem.model: clipping needs gradients of single records, but a step has used random numbers. Remove "
                "dropout and augmentation"
            )


def is_mean_of_records(loop: Loop, places: torch.Tensor) -> bool:
    """Return whether the gradient of a batch is the mean of the gradients of its records, numbered `places`.

    Only one point is tested, so True is no proof. Each record is weighted by its relative number of labels. The
    tolerance grows with `epsilon`, the rounding error of the model's least precise type.
    """
    layout = loop.layout
    # The test uses a fixed random point near the initial model.
    noise = torch.randn(layout.dim, generator=torch.Generator().manual_seed(0))
    x = noise.mul_(NOISE_SCALE).to(layout.initial).add_(layout.initial)
    label_amounts = loop.step.amounts(loop.feed.labels[places])
    batch_gradient = torch.empty_like(x)
    with seeded(0):
        mean = sum(
            float(amount) * loop.of_record(x, place) for amount, place in zip(label_amounts, places, strict=True)
        )
        # Compute the gradient of the whole batch, with the model's initial attributes.
        with loop.in_state({}):
            loop.write(places, x.new_full(places.shape, float(label_amounts.sum()) / len(places)), batch_gradient)
    return close(batch_gradient, torch.as_tensor(mean), max(1e-4, loop.effects.epsilon**0.4))


def first_that_agrees(
    shortcuts: Iterable[RecordGradients], plain: PlainRecords, records: NDArray[np.int64]
) -> RecordGradients:
    """Return the first faster method whose gradients of single records agree with `plain`, or else `plain`.

    They are compared on two records at two points. `records` has the number of records of each node. The tolerance is
    the square root of the model's rounding error.
    """
    trial_records = np.array([0, records[0] - 1])  # the first and the last record of node 0
    points, expected = _reference_results(plain, trial_records)
    tolerance = plain.loop.effects.epsilon**0.5
    for shortcut in shortcuts:
        try:
            with warnings.catch_warnings(action="ignore"):  # torch warns that recurrent layers are slow with vmap
                if isinstance(shortcut, MappedRecords):
                    # `at` hides a failure of vmap by falling back on the loop, so every call would try it in vain.
                    shortcut.mapped(plain.table.of(0)[trial_records], points[0])
                actual = [part for x in points for part in _sum_and_norms(shortcut.at(0, trial_records, x))]
        except FAILURES:
            continue
        if all(close(one, other, tolerance) for one, other in zip(expected, actual, strict=True)):
            return shortcut
    return plain


def _reference_results(
    plain: PlainRecords, records: NDArray[np.int64]
) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Return two trial points, and the results there that faster methods must reproduce.

    `plain` computes the gradients of node 0's `records` one by one. The points are the initial model and the model
    after one step. The results are `[sum, norms, sum, norms]`: for each point, the sum of the gradients and the norm of
    each.
    """
    start = plain.loop.layout.initial
    gradient, norms = _sum_and_norms(plain.at(0, records, start))
    step_size = STEP * start.norm().clamp(min=1) / gradient.norm().clamp(min=1e-6)
    after_step = start - step_size * gradient
    return [start, after_step], [gradient, norms, *_sum_and_norms(plain.at(0, records, after_step))]


def _sum_and_norms(gradients: Gradients) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the sum `[dim]` of the gradients of some records, and the norm of each."""
    squared_norms = gradients.squared_norms()
    return gradients.sum(torch.ones_like(squared_norms)), squared_norms.sum(dim=1).sqrt()
