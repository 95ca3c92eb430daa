"""Measurements on a few records, which can veto a shortcut that differs from the plain loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.data.record_lists import Parts

RELATIVE_STEP_LENGTH = 0.01  # length of a step in a comparison, relative to the length of the model
# numbers of a gradient that are kept for a comparison, in addition to the norms of its tensors
N_COMPARED_ENTRIES = 1 << 16
N_SEARCHED_LABELS = 1 << 20  # approximate number of labels among which fedsim looks for different ones
N_RANDOM_RECORDS = 48  # length of `Samples.random_records`
N_COVERED_LABELS = 60  # number of smallest labels that occur in the records of `Samples.labels`


class Samples(NamedTuple):
    """Numbers of the records on which fedsim tries a model.

    Attributes:
        batches: a few records of two nodes. The first batch is the longer one.
        random_records: 48 records from all parts of the data set.
        labels: records with many different labels.
    """

    batches: Sequence[torch.Tensor]
    random_records: torch.Tensor
    labels: torch.Tensor


def samples_of(parts: Parts, labels: torch.Tensor) -> Samples:
    """Choose a few records on which fedsim tests whether a faster computation agrees with ordinary training.

    `parts` has the record numbers of each node. All fields of the result contain record numbers too.
    """

    def on_device(records: Any) -> torch.Tensor:
        return torch.as_tensor(records).to(labels.device)

    shuffled = _shuffled_records(labels)
    of_first_node = _evenly_spaced(parts[0], count=4)
    of_last_node = _evenly_spaced(parts[len(parts) - 1], count=3)
    random_records = np.resize(shuffled, N_RANDOM_RECORDS)  # repeats records if there are too few
    a_few_random = shuffled[:8]
    records_with_many_labels = np.r_[_covering_the_labels(shuffled, labels), a_few_random]
    return Samples(
        batches=(on_device(of_first_node), on_device(of_last_node)),
        random_records=on_device(random_records),
        labels=on_device(records_with_many_labels),
    )


def _shuffled_records(labels: torch.Tensor) -> np.ndarray:
    """Return record numbers in a fixed random order. Of a large data set, return only as many as are quick to search.

    `labels` is `[records, ...]`, so a record may have many label entries, such as one for each token.
    """
    entries_per_record = labels[0].numel()
    n_searchable_records = N_SEARCHED_LABELS // entries_per_record
    max_records = max(N_RANDOM_RECORDS, n_searchable_records)  # Even long records must fill `Samples.random_records`.
    return np.random.default_rng(0).permutation(len(labels))[:max_records]


def _evenly_spaced(records: Any, count: int) -> np.ndarray:
    return np.asarray(records)[np.linspace(0, len(records) - 1, count).astype(np.int64)]


def _covering_the_labels(records: np.ndarray, labels: torch.Tensor) -> np.ndarray:
    """Return some of the record numbers `records`, such that many different labels occur in them.

    They cover each label that could be padding, and the `N_COVERED_LABELS` smallest labels. Records may repeat.
    """
    examples, counts = _example_of_each_label(records, labels)
    # Padding, which a loss may ignore, usually has the smallest, the largest or the most frequent label.
    with_possible_padding = examples[[0, -1, int(counts.argmax())]]
    with_small_labels = examples[:N_COVERED_LABELS]
    return np.r_[with_possible_padding, with_small_labels]


def _example_of_each_label(records: np.ndarray, labels: torch.Tensor) -> tuple[np.ndarray, np.ndarray]:
    """For each distinct label in ascending order, return the first of the `records` that has it, and its frequency.

    If the records `[7, 4]` have the labels `[[5, 5], [2, 5]]`, the result for the labels 2 and 5 is `([4, 7], [1, 3])`.
    """
    _, first_positions, counts = np.unique(labels[records].numpy(force=True), return_index=True, return_counts=True)
    # `np.unique` flattens `labels[records]`, so its positions must be converted back to rows.
    entries_per_row = labels[0].numel()
    first_rows = first_positions // entries_per_row
    return records[first_rows], counts


class Summary(NamedTuple):
    """Result of a step: some numbers of the gradient, the norms of its tensors, the buffers, and the evaluation."""

    gradient_sample: torch.Tensor
    tensor_norms: torch.Tensor
    buffers: torch.Tensor
    loss: torch.Tensor


def summary(g: torch.Tensor, sizes: list[int], buffers: torch.Tensor, loss: torch.Tensor) -> Summary:
    """Return the summary of a step with the gradient `g [dim]`. It needs little memory, even for a large model."""
    tensor_norms = torch.stack([part.norm() for part in g.split(sizes)])
    stride = 1 + len(g) // N_COMPARED_ENTRIES
    return Summary(
        gradient_sample=_float64_copy_on_cpu(g[::stride]),
        tensor_norms=_float64_copy_on_cpu(tensor_norms),
        buffers=_float64_copy_on_cpu(buffers),
        loss=_float64_copy_on_cpu(loss),
    )


def _float64_copy_on_cpu(values: torch.Tensor) -> torch.Tensor:
    return values.double().cpu().clone()


def close(expected: torch.Tensor, actual: torch.Tensor, tolerance: float, floor: float = 1e-3) -> bool:
    """Return whether `|expected - actual| <= tolerance * (|expected| + floor)`, in the Euclidean norm.

    Entries that are not finite must be at the same positions, and are left out.
    """
    is_finite = expected.isfinite()
    if expected.shape != actual.shape or not torch.equal(is_finite, actual.isfinite()):
        return False
    expected = expected[is_finite].double()
    actual = actual[is_finite].double()
    return bool((expected - actual).norm() <= tolerance * (expected.norm() + floor))


def difference(expected: Sequence[Summary], actual: Sequence[Summary], tolerance: float) -> str | None:
    """Say how two lists of steps differ by more than the relative tolerance, as in "another loss", or return None."""
    for expected_step, actual_step in zip(expected, actual, strict=True):
        entries_agree = close(expected_step.gradient_sample, actual_step.gradient_sample, tolerance)
        if not entries_agree or _any_norm_differs(expected_step.tensor_norms, actual_step.tensor_norms, tolerance):
            return "other gradients"
        if not close(expected_step.buffers, actual_step.buffers, tolerance):
            return "other buffers"
        if not close(expected_step.loss, actual_step.loss, tolerance, floor=0.1):
            return "another loss"
    return None


def _any_norm_differs(expected_norms: torch.Tensor, actual_norms: torch.Tensor, tolerance: float) -> bool:
    """Return whether the gradient norm of any tensor differs.

    A comparison of the whole gradient would miss an error in a tensor whose gradient is small.
    """
    # The tolerance is relative to each tensor's norm. A tenth of the whole gradient's norm and a constant are added,
    # so that a norm near 0 may still have rounding errors.
    allowed = tolerance * (expected_norms + 0.1 * expected_norms.norm() + 1e-3)
    return bool(((expected_norms - actual_norms).abs() > allowed).any())
