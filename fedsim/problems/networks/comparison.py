"""Measurements on a few records, which can veto a shortcut that differs from the plain loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.data.record_lists import Parts

STEP = 0.01  # length of a step in a comparison, relative to the length of the model
KEPT = 1 << 16  # numbers of a gradient that are kept for a comparison, in addition to the norms of its tensors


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
    labels_per_record = labels[0].numel()
    # The candidates are random records with about a million labels in total. Places index their flattened labels.
    candidates = rng.permutation(len(labels))[: max(48, (1 << 20) // labels_per_record)]
    _, first_places, counts = np.unique(labels[candidates].numpy(force=True), return_index=True, return_counts=True)
    # Padding usually has the smallest, the largest or the most frequent label.
    padding_places = first_places[[0, -1, counts.argmax()]]
    with_each_label = candidates[np.r_[padding_places, first_places[:60]] // labels_per_record]

    def on_device(records: Any) -> torch.Tensor:
        return torch.as_tensor(records).to(labels.device)

    # The samples are two small batches, 48 records for further steps, and records that cover the labels.
    first_node_records = on_device(spread(parts[0], 4))
    last_node_records = on_device(spread(parts[len(parts) - 1], 3))
    further = on_device(np.resize(candidates, 48))
    return Samples((first_node_records, last_node_records), further, on_device(np.r_[with_each_label, candidates[:8]]))


class Summary(NamedTuple):
    """Result of a step: some numbers of the gradient, the norms of its tensors, the buffers, and the evaluation."""

    gradient: torch.Tensor
    norms: torch.Tensor
    buffers: torch.Tensor
    loss: torch.Tensor


def summary(g: torch.Tensor, sizes: list[int], buffers: torch.Tensor, loss: torch.Tensor) -> Summary:
    """Return the summary of a step with the gradient `g [dim]`. It needs little memory, even for a large model."""
    norms = torch.stack([part.norm() for part in g.split(sizes)])
    return Summary(*(v.double().cpu().clone() for v in (g[:: 1 + len(g) // KEPT], norms, buffers, loss)))


def close(expected: torch.Tensor, actual: torch.Tensor, tolerance: float, floor: float = 1e-3) -> bool:
    """Return whether two tensors differ by at most a share of their norm, apart from common nan or inf."""
    is_finite = expected.isfinite()
    if expected.shape != actual.shape or not torch.equal(is_finite, actual.isfinite()):
        return False
    expected = expected[is_finite].double()
    actual = actual[is_finite].double()
    return bool((expected - actual).norm() <= tolerance * (expected.norm() + floor))


def difference(expected: Sequence[Summary], actual: Sequence[Summary], tolerance: float) -> str | None:
    """Describe a difference beyond rounding between two summaries of the same steps, or return None."""
    for plain, other in zip(expected, actual, strict=True):
        # Each tensor's norm is compared too, because the whole gradient hides errors in tensors with small gradients.
        is_norm_different = (plain.norms - other.norms).abs() > tolerance * (
            plain.norms + 0.1 * plain.norms.norm() + 1e-3
        )
        if not close(plain.gradient, other.gradient, tolerance) or is_norm_different.any():
            return "other gradients"
        if not close(plain.buffers, other.buffers, tolerance):
            return "other buffers"
        if not close(plain.loss, other.loss, tolerance, floor=0.1):
            return "another loss"
    return None
