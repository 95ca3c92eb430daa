"""Gradients of single records, for private methods. A record's gradient is that of the step on a batch of one."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.func import grad, vmap
from torch.utils._pytree import tree_flatten, tree_unflatten

from fedsim.api.per_record import CHUNK_BYTES, Explicit, RecordGradients
from fedsim.errors import Unsupported
from fedsim.problems.dense_per_record import SLOPES, DenseRecordsOfManyNodes
from fedsim.problems.models.mlp import stack
from fedsim.problems.networks.comparison import RELATIVE_STEP_LENGTH, close
from fedsim.problems.networks.layer_records import LayerRecords, Records
from fedsim.problems.networks.loop import Loop
from fedsim.problems.networks.losses import FAILURES
from fedsim.problems.networks.node_records import NodeRecords
from fedsim.system.generators import generator_states, seed_global_generators, seeded

NOISE_SCALE = 0.1  # noise on the initial parameters, because layers that start at 0 would hide the layers before them


@dataclass
class Verdicts:
    """The results of the trials that read real records. Each is None before its trial.

    Attributes:
        is_mean: the result of `is_mean_of_records`.
        vmap_agrees: whether `MappedRecords` agree with the plain loop.
        is_shared: whether all ranks have taken the results of node 0.
    """

    is_mean: bool | None = None
    vmap_agrees: bool | None = None
    is_shared: bool = False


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

    def _gradients(self, record_numbers: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """Return the gradients `[m, dim]` at x of the m records, one after another."""
        gradients = x.new_empty(len(record_numbers), len(x))
        for row, record in zip(gradients, record_numbers, strict=True):
            row.copy_(self.loop.gradient_of_record(x, record))
        return gradients


class RandomRecords(PlainRecords):
    """Gradients of a step that uses random numbers, as for dropout.

    Each record has its own seed. So no record shifts the masks of the others, and both gradients of a difference have
    the same mask.
    """

    is_random = True
    _seeds: NDArray[np.int64]

    def with_seeds(self, seeds: NDArray[np.int64]) -> RandomRecords:
        """Return the gradients for one node, given a seed for each of its records."""
        other = copy(self)
        other._seeds = seeds
        return other

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> Explicit:
        gradients = x.new_empty(len(records), len(x))
        with seeded():
            for row, number, seed in zip(gradients, self.table.of(node)[records], self._seeds[records], strict=True):
                seed_global_generators(seed)
                row.copy_(self.loop.gradient_of_record(x, number, self.loop.augment))
        return Explicit(gradients, self.loop.layout.layer_sizes)


class MappedRecords(PlainRecords):
    """Gradients of batches of one record by `vmap`, or by the loop for records on which `vmap` fails.

    `vmap` raises an error if a step looks at the values of a record, so it runs the same code for all of them.
    """

    def _gradients(self, record_numbers: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        with suppress(*FAILURES), warnings.catch_warnings(action="ignore"):
            return self.vmapped_gradients(record_numbers, x)
        return super()._gradients(record_numbers, x)

    def vmapped_gradients(self, record_numbers: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
        """Return the gradient at x of each of the m records, as `[m, dim]`, by `vmap`.

        Raises:
            ValueError: the records do not consist of tensors of the same shapes.
        """
        loop = self.loop
        if loop.plain_loop_reason is None:  # A model with a proof has its records in the rows of two tensors.
            stacks, structure = tree_flatten(loop.feed(record_numbers[:, None]))
        else:
            batches_of_one = [loop.feed(record_number) for record_number in record_numbers.split(1)]
            stacks, structure = _stack_leaves(batches_of_one)

        def loss(point: torch.Tensor, leaves: list[Any]) -> torch.Tensor:
            inputs, labels = tree_unflatten(leaves, structure)
            return loop.step.loss_at(loop.layout.named(point), inputs, labels)

        # An entry that is None in the batches has no axis to map over.
        record_axes = [None if stack is None else 0 for stack in stacks]
        # `loss` only replaces the parameters. The model also needs its initial buffers and attributes.
        loop.layout.load(x, loop.layout.initial_buffers)
        with loop.in_initial_state():
            # All records use the same point, so the first argument has no axis to map over.
            gradient_of_each_record = vmap(grad(loss), in_dims=(None, record_axes), randomness="error")
            return gradient_of_each_record(x.clone(), stacks)


def _stack_leaves(batches: list[Any]) -> tuple[list[torch.Tensor | None], Any]:
    """Stack the corresponding tensors of nested batches, each of which has one record.

    For example, m batches `(inputs [1, d], labels [1])` give the stacks `[m, 1, d]` and `[m, 1]`. An entry that is None
    stays None. The second result is the structure that all batches must share, for `tree_unflatten`.
    """
    flattened = [tree_flatten(batch) for batch in batches]
    leaves_by_batch, structures = zip(*flattened, strict=True)  # In the example, a batch's leaves are [inputs, labels].
    are_tensors = all(isinstance(leaf, torch.Tensor | None) for leaves in leaves_by_batch for leaf in leaves)
    if not are_tensors or any(structure != structures[0] for structure in structures):
        raise ValueError("the records have different forms")
    leaves_by_position = zip(*leaves_by_batch, strict=True)  # first the inputs of all batches, then their labels
    stacks = [None if to_stack[0] is None else torch.stack(to_stack) for to_stack in leaves_by_position]
    return stacks, structures[0]


@contextmanager
def _without_random_numbers() -> Iterator[None]:
    """Raise Unsupported if the code in this context uses random numbers."""
    with seeded(0):
        before = generator_states()
        yield
        if generator_states() != before:
            raise Unsupported(
                "problem.model: clipping needs gradients of single records, but a step has used random numbers only"
                " for some records. Use them for all records, or for none"
            )


def is_mean_of_records(loop: Loop, record_numbers: torch.Tensor) -> bool:
    """Return whether the gradient of a batch is the weighted mean of those of its records.

    A record's weight is the share of its positions that have a label. Only one point is tested, so True is no proof.
    """
    x = _test_point_near_initial_model(loop)
    weights = loop.step.labelled_shares(loop.feed.labels[record_numbers])
    # The test is `sum of weight * gradient of the record == total weight * gradient of the batch`.
    with seeded(0), loop.layout.evaluating() if loop.effects.is_random else nullcontext():
        states_before = generator_states()
        weighted_sum = sum(
            float(weight) * loop.gradient_of_record(x, record)
            for weight, record in zip(weights, record_numbers, strict=True)
        )

        # With m records, the weights `1 / m` would give the mean loss. These give it times the total weight.
        scaled_batch_gradient = torch.empty_like(loop.layout.initial)
        equal_weight = float(weights.sum()) / len(record_numbers)
        equal_weights = scaled_batch_gradient.new_full(record_numbers.shape, equal_weight)
        # `gradient_of_record` has left x loaded in the model. The context only resets the model's Python attributes.
        with loop.in_initial_state():
            loop.write_gradient(record_numbers, weights=equal_weights, out=scaled_batch_gradient)
        if generator_states() != states_before:  # Gradients with different random numbers cannot be compared.
            return True

    # `epsilon` is the rounding error of the model's least precise type. The tolerance is 1e-4 for float64, and about
    # 2e-3 for float32.
    tolerance = max(1e-4, loop.effects.epsilon**0.4)
    return close(scaled_batch_gradient, torch.as_tensor(weighted_sum), tolerance)


def _test_point_near_initial_model(loop: Loop) -> torch.Tensor:
    """Return the initial parameters `[dim]` plus Gaussian noise, which is the same in every call."""
    layout = loop.layout
    noise = torch.randn(layout.dim, generator=torch.Generator().manual_seed(0))
    return noise.mul_(NOISE_SCALE).to(layout.initial).add_(layout.initial)


def proved_shortcut(loop: Loop, loss: Any, records: Records) -> RecordGradients | None:
    """Return the fastest way for a model with a proof, or None if a trial vetoes all of them.

    The trial has made-up records. So no private record decides, and ranks with different records take the same way.
    """
    trial = copy(loop)
    trial.feed = feed = copy(loop.feed)
    assert feed.inputs is not None
    # Whole numbers become 0, which is a valid token and a valid class.
    uniform = partial(torch.rand, generator=torch.Generator().manual_seed(0))
    feed.inputs = uniform((2, *feed.inputs.shape[1:])).to(feed.inputs)
    feed.labels = uniform((2, *feed.labels.shape[1:])).to(feed.labels)
    table = NodeRecords([np.arange(2)])

    def trial_records(_node: Any, chosen: NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
        return feed(torch.from_numpy(chosen))

    if loop.effects.is_random:
        seeds = np.array([1, 2])
        with suppress(*FAILURES):  # `vmap` raises an error for any random numbers but those of plain dropout.
            by_layer = partial(LayerRecords, loop, feed(torch.arange(1)))
            one_by_one = RandomRecords(trial, table).with_seeds(seeds)
            if loop.augment is None and agrees(by_layer(trial_records).with_seeds(seeds), one_by_one, node=0):
                return by_layer(records)
        return None

    # The formulas for a perceptron also serve many small nodes in one call. They need all its tensors in x, in order.
    ways: list[Callable[[Records], RecordGradients]] = []
    model = loop.layout.model
    perceptron = stack(model) if type(model).forward is torch.nn.Sequential.forward else None
    all_names = [name for name, _ in model.named_parameters(remove_duplicate=False)]
    if perceptron and isinstance(loss, str) and loss in SLOPES and loop.layout.names == all_names:
        ways.append(partial(DenseRecordsOfManyNodes, *perceptron, SLOPES[loss]))
    ways.append(partial(LayerRecords, loop, feed(torch.arange(1))))

    for way in ways:
        with suppress(*FAILURES):
            if agrees(way(trial_records), PlainRecords(trial, table), node=0):
                return way(records)
    return None


def agrees(shortcut: RecordGradients, plain: PlainRecords, node: int) -> bool:
    """Return whether a faster way gives the same gradients of single records as `plain`.

    They are compared on the first and last record of a node, at the initial model and after one gradient step.
    """
    records = np.array([0, len(plain.table.of(node)) - 1])
    start = plain.loop.layout.initial
    at_start = _result_at(plain, node, records, start)
    step_length = RELATIVE_STEP_LENGTH * start.norm().clamp(min=1)
    step_size = step_length / at_start.gradient_sum.norm().clamp(min=1e-6)  # The clamp avoids a division by 0.
    after_step = _result_at(plain, node, records, start - step_size * at_start.gradient_sum)
    expected = [at_start, after_step]
    tolerance = plain.loop.effects.epsilon**0.5

    try:
        with warnings.catch_warnings(action="ignore"):  # torch warns that recurrent layers are slow with vmap
            if isinstance(shortcut, MappedRecords):
                # This call only shows whether vmap fails. `shortcut.at` would hide that by using the slow loop.
                shortcut.vmapped_gradients(plain.table.of(node)[records], start)
            actual = [_result_at(shortcut, node, records, result.x) for result in expected]
    except FAILURES:
        return False
    return all(one.agrees_with(other, tolerance) for one, other in zip(expected, actual, strict=True))


class _TrialResult(NamedTuple):
    """The sum `[dim]` of the gradients of some records at the point x, and the norm of each gradient."""

    x: torch.Tensor
    gradient_sum: torch.Tensor
    norms: torch.Tensor

    def agrees_with(self, other: _TrialResult, tolerance: float) -> bool:
        """Return whether the sums and the norms of two results are close."""
        return close(self.gradient_sum, other.gradient_sum, tolerance) and close(self.norms, other.norms, tolerance)


def _result_at(method: RecordGradients, node: int, records: NDArray[np.int64], x: torch.Tensor) -> _TrialResult:
    """Return the sum and the norms of the gradients that a method computes at x for these records of a node."""
    gradients = method.at(node, records, x)
    squared_norms = gradients.squared_norms()  # [records, layers]
    unit_factors = torch.ones_like(squared_norms)
    return _TrialResult(x, gradient_sum=gradients.sum(unit_factors), norms=squared_norms.sum(dim=1).sqrt())
