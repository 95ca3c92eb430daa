"""The batches in which metrics pass records through a network.

A loss may depend on its batch. So the bound on their memory follows from the model and the records alone, and not from
the machine or the number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from fedsim.problems.networks.steps import Fetch

# The bound on all results of a forward pass together. Without gradients, only a part of them exists at the same time.
METRIC_BYTES = 1 << 29


class MetricBatches(NamedTuple):
    """Batches of `size` records, which are divided evenly if their estimated bytes exceed `METRIC_BYTES`.

    Attributes:
        record_bytes: the estimate for one record of the trial steps, or 0 if batches are never divided.
        record_length: the `length_of_batch` of these steps, for each record.
        least: the smallest batch of these steps. A step may fail on fewer records, so no division goes below it.
    """

    size: int
    record_bytes: int = 0
    record_length: float = 0.0
    least: int = 1

    @property
    def largest(self) -> int:
        """An upper bound on the records of a batch."""
        if not self.record_bytes:
            return self.size
        return min(self.size, max(math.ceil(METRIC_BYTES / self.record_bytes), 2 * self.least - 1))

    def split(self, record_numbers: torch.Tensor) -> list[torch.Tensor]:
        """Return the record numbers of each batch, for records of the same length as in the trial steps."""
        return [part for batch in record_numbers.split(self.size) for part in self._divided(batch, len(batch))]

    def read(self, fetch: Fetch, record_numbers: torch.Tensor) -> Iterator[tuple[int, Any, Any]]:
        """Yield the number of records, the inputs and the labels of each batch.

        Only a fetched batch shows its length, since texts are padded to the longest one. It may be divided again.
        """
        pending = self.split(record_numbers)[::-1]
        while pending:
            records = pending.pop()
            inputs, labels = fetch(records)
            n_trial_records = length_of_batch(inputs) / self.record_length if self.record_length else 0
            parts = self._divided(records, n_trial_records)
            if len(parts) > 1:
                pending += reversed(parts)
            else:
                yield len(records), inputs, labels

    def _divided(self, records: torch.Tensor, n_trial_records: float) -> Sequence[torch.Tensor]:
        """Divide a batch that needs the memory of this number of the trial's records."""
        n_parts = min(math.ceil(n_trial_records * self.record_bytes / METRIC_BYTES), len(records) // self.least)
        return records.tensor_split(n_parts) if n_parts > 1 else [records]


def length_of_batch(batch: Any) -> int:
    """Return the count of numbers and characters in nested arrays and texts. Any other object counts as 1."""
    if isinstance(batch, torch.Tensor):
        return batch.numel()
    if isinstance(batch, np.ndarray):
        return batch.size
    if isinstance(batch, str):
        return len(batch)
    if isinstance(batch, Mapping):
        return sum(map(length_of_batch, batch.values()))
    if isinstance(batch, list | tuple):
        # The step itself must pad a list of texts or sequences.
        return len(batch) * max(map(length_of_batch, batch), default=0)
    return 1
