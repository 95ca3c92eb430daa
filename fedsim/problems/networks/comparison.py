"""Measurements on a few records that decide whether a shortcut gives the result of the plain path."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._pytree import tree_leaves

from fedsim.data.lazy_inputs import Items
from fedsim.data.record_lists import Parts
from fedsim.problems.networks.layout import ModelLayout
from fedsim.problems.networks.losses import FAILURES, LOSSES, Loss
from fedsim.problems.networks.plain import Plain
from fedsim.system.generators import seeded, states

APART = 0.1  # noise on the initial parameters for testing whether records depend on each other (standard deviation)
KEPT = 1 << 16  # numbers of a gradient that are kept for a comparison, in addition to the norms of its tensors
OUTPUTS = 1 << 24  # numbers in the outputs on which a loss is compared with the mean over its records


class Samples(NamedTuple):
    """Numbers of the records on which fedsim tries a model.

    Attributes:
        batches: a few records of two nodes. The first batch is the longer one.
        further: 48 records from all parts of the data set.
        labels: records with many different labels.
    """

    batches: Sequence[torch.Tensor]
    further: torch.Tensor
    labels: torch.Tensor


def samples_of(parts: Parts, labels: torch.Tensor) -> Samples:
    """Return records of the first and the last node, and of the whole data set, with as many labels as possible."""

    def spread(records: Any, count: int) -> torch.Tensor:
        return torch.from_numpy(np.asarray(records)[np.linspace(0, len(records) - 1, count).astype(np.int64)])

    rng = np.random.default_rng(0)
    width = labels[0].numel()
    many = rng.permutation(len(labels))[: max(48, (1 << 20) // width)]
    _, first, counts = np.unique(labels[many].numpy(force=True), return_index=True, return_counts=True)
    # Padding usually has the smallest, the largest or the most frequent label.
    kinds = many[np.r_[first[[0, -1, counts.argmax()]], first[:60]] // width]
    chosen = spread(parts[0], 4), spread(parts[len(parts) - 1], 3), np.resize(many, 48), np.r_[kinds, many[:8]]
    first_node, last_node, further, of_labels = (torch.as_tensor(part).to(labels.device) for part in chosen)
    return Samples((first_node, last_node), further, of_labels)


class Outcome(NamedTuple):
    """Result of a step: some numbers of the gradient, the norms of its tensors, the buffers, and the evaluation."""

    gradient: torch.Tensor
    norms: torch.Tensor
    buffers: torch.Tensor
    loss: torch.Tensor


def outcome(g: torch.Tensor, sizes: list[int], buffers: torch.Tensor, loss: torch.Tensor) -> Outcome:
    """Return the outcome of a step with the gradient `g [dim]`. It needs little memory, even for a large model."""
    norms = torch.stack([part.norm() for part in g.split(sizes)])
    return Outcome(*(v.double().cpu().clone() for v in (g[:: 1 + len(g) // KEPT], norms, buffers, loss)))


def close(expected: torch.Tensor, actual: torch.Tensor, tolerance: float, floor: float = 1e-3) -> bool:
    """Return whether two tensors differ by at most a share of their norm, apart from common nan or inf."""
    is_finite = expected.isfinite()
    if expected.shape != actual.shape or not torch.equal(is_finite, actual.isfinite()):
        return False
    expected = expected[is_finite].double()
    actual = actual[is_finite].double()
    return bool((expected - actual).norm() <= tolerance * (expected.norm() + floor))


def difference(expected: Sequence[Outcome], actual: Sequence[Outcome], tolerance: float) -> str | None:
    """Return what differs by more than rounding between the outcomes of the same steps, or None."""
    for plain, other in zip(expected, actual, strict=True):
        # Tensors with small gradients count, too.
        is_lost = (plain.norms - other.norms).abs() > tolerance * (plain.norms + 0.1 * plain.norms.norm() + 1e-3)
        if not close(plain.gradient, other.gradient, tolerance) or is_lost.any():
            return "other gradients"
        if not close(plain.buffers, other.buffers, tolerance):
            return "other buffers"
        if not close(plain.loss, other.loss, tolerance, 0.1):
            return "another loss"
    return None


class Independence(NamedTuple):
    """How the results of a model depend on the other records of a batch.

    Attributes:
        in_training, in_evaluation: whether the output of a record is independent of the others, in this mode.
        is_mean: whether the loss of a batch is the weighted mean of the losses of its parts.
        has_tensor: whether the output is a tensor with one row for each record.
        repeats: whether the same batch gives the same result again.
        why_not_by_records: reason why the loss is no mean of the losses of single records, or None if it may be one.
    """

    in_training: bool
    in_evaluation: bool
    is_mean: bool
    has_tensor: bool
    repeats: bool
    why_not_by_records: str | None


def independence(
    layout: ModelLayout,
    plain: Plain,
    evaluating: Callable[[torch.Tensor, torch.Tensor], AbstractContextManager[None]],
    a: torch.Tensor | Items,
    b: torch.Tensor,
    samples: Samples,
    tolerance: float,
) -> Independence:
    """Return how results depend on the batch, from forward passes of up to six records."""
    # Layers that start at 0 would hide the layers before them.
    noise = torch.randn(layout.dim, generator=torch.Generator().manual_seed(0))
    x = noise.mul_(APART).to(layout.initial).add_(layout.initial)
    six = samples.further[:6]
    inputs = a[six]
    labels = b[six]
    loss = plain.loss

    def forward(records: list[int], trains: bool) -> tuple[torch.Tensor, list[torch.Tensor], bool]:
        """Return the loss, the outputs with a row for each record, and whether they are random."""
        layout.load(x, layout.initial_buffers)
        with torch.no_grad(), seeded(0), seeded() if trains else evaluating(x, layout.initial_buffers):
            before = states()
            value, scores = plain.forward(inputs[records], labels[records])
            rows = [v for v in tree_leaves(scores) if isinstance(v, torch.Tensor) and v.shape[:1] == (len(records),)]
            return value, rows, states() != before

    def agree(whole: list[torch.Tensor], part: list[torch.Tensor], rows: slice) -> bool:
        return len(whole) == len(part) and all(
            close(u[rows], v[:2], tolerance) for u, v in zip(whole, part, strict=True)
        )

    independent = []
    is_mean = True
    outputs = []
    values = []
    for trains in (True, False):
        value, outputs, is_random = forward([0, 1, 2, 3, 4], trains)
        values.append(value)
        if is_random:
            # With the same seed and the same shapes, the first records get the same random numbers.
            independent.append(agree(outputs, forward([0, 1, 5, 5, 4], trains)[1], slice(2)))
            continue
        try:
            first = forward([0, 1], trains)
            second = forward([2, 3, 4], trains)
        except FAILURES:  # The model or its loss needs larger batches.
            independent.append(False)
            continue
        independent.append(agree(outputs, first[1], slice(2)) and agree(outputs, second[1], slice(2, 4)))
        shares = loss.shares_of([labels[:2], labels[2:5]])
        # Models of transformers compute their loss in float32.
        is_mean = is_mean and close(value, shares[0] * first[0] + shares[1] * second[0], 1e-5)
    repeats = close(values[0], forward([0, 1, 2, 3, 4], True)[0], tolerance**1.5)
    with torch.no_grad(), evaluating(x, layout.initial_buffers):
        if independent[1]:
            scores = plain.forward(inputs[:2], labels[:2])[1]
        else:
            scores = None
    has_tensor = isinstance(scores, torch.Tensor) and len(outputs) == 1
    if loss.shifts or loss.auxiliary:
        reason = "the model computes its own loss"
    elif not independent[1]:
        reason = "the output of a record depends on the batch, even in evaluation mode"
    elif not has_tensor:
        reason = "the model returns no single tensor of scores"
    else:
        reason = _why_no_mean(loss, outputs[0], b[samples.labels], tolerance**1.25)
    return Independence(independent[0], independent[1], is_mean and all(independent), has_tensor, repeats, reason)


def _why_no_mean(loss: Loss, outputs: torch.Tensor, labels: torch.Tensor, tolerance: float) -> str | None:
    """Return a reason if the loss is not the mean of independent losses of records, on a batch with many labels."""
    if loss.function in LOSSES.values():
        return None
    labels = labels[: max(4, OUTPUTS // outputs[0].numel())]
    outputs = outputs[torch.arange(len(labels)) % len(outputs)]
    try:
        each = loss.each(outputs, labels)
        amounts = loss.amounts(labels)
        if each.shape != amounts.shape:
            return "the loss returns one number for the whole batch"
        in_parts = torch.cat([loss.each(outputs[part], labels[part]) for part in (slice(2), slice(2, None))])
        mean = (each * amounts).sum() / amounts.sum()
    except FAILURES:
        return "the loss has no values for single records"
    # Weights of classes cancel in batches with a single class.
    has_weights = (
        getattr(loss.function, "weight", None) is not None and getattr(loss.function, "reduction", "") != "none"
    )
    if close(each, in_parts, tolerance) and close(loss(outputs, labels), mean, tolerance):
        is_weighted = has_weights and isinstance(loss.function, torch.nn.CrossEntropyLoss | torch.nn.NLLLoss)
        if not is_weighted or not loss.function.weight.diff().any():  # type: ignore[attr-defined]
            return None
    return "the loss of a batch is not the mean of the losses of its records"
