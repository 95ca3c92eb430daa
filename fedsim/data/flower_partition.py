"""Partitioners of the library flwr-datasets. They are Python objects, so scenario files cannot name them."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedsim.data.partition import Partition
from fedsim.data.record_lists import Parts
from fedsim.data.table import Data
from fedsim.errors import InputError


@dataclass(frozen=True, kw_only=True)
class FlowerPartition(Partition):
    """A partitioner of flwr-datasets. It sees the columns of the data, and the class numbers as `label`.

    Attributes:
        partitioner: the object, without a data set. Its own seed applies.
    """

    kind: ClassVar[str] = "flower"
    partitioner: Any = None

    def split(self, data: Data, n: int, rng: np.random.Generator) -> Sequence[NDArray[np.int64]]:
        """Return the indices of each node's records, as a partitioner of flwr-datasets assigns them."""
        if not hasattr(self.partitioner, "load_partition"):
            raise InputError("partition.partitioner: it is missing. Pass an object of flwr-datasets to fedsim.Network")
        if self.partitioner.is_dataset_assigned():
            raise InputError("partition.partitioner: it already has a data set. Give a new one, or use clients=")
        from datasets import Dataset

        partitioner = deepcopy(self.partitioner)  # A partitioner accepts a data set only once.
        # The partitioner needs no features. It returns rows and not their indices, so "__record" carries the indices.
        columns = {"label": data.labels, **data.columns, "__record": np.arange(len(data))}
        partitioner.dataset = Dataset.from_dict(columns)
        if partitioner.num_partitions != n:
            raise InputError(
                f"partition.partitioner: it has {partitioner.num_partitions} partitions for {n} nodes. Set topology.n: "
                f"{partitioner.num_partitions}"
            )
        return [np.array(partitioner.load_partition(node)[:]["__record"], np.int64) for node in range(n)]

    def described(self, data: Data, parts: Parts) -> Data:
        """Return the data, with a warning note if records that are sorted by class were cut in their given order.

        Flower's partitioners expect that `FederatedDataset` has shuffled the records first.
        """
        records = np.concatenate(parts)
        is_in_order = np.array_equal(records, np.arange(len(records)))
        if not is_in_order or not data.classes:
            return data
        if _labels_look_shuffled(data):
            return data
        note = (
            f"{type(self.partitioner).__name__} cuts the records in their order, and they are sorted by class. "
            "Shuffle them first, as Flower's FederatedDataset does"
        )
        return replace(data, notes=(*data.notes, note))


def _labels_look_shuffled(data: Data) -> bool:
    """Return whether the label changes between neighbouring records at least half as often as in a random order."""
    n_changes = np.count_nonzero(np.diff(data.labels))
    class_shares = np.bincount(data.labels) / len(data)
    chance_of_equal_labels = (class_shares**2).sum()
    expected_changes = len(data) * (1 - chance_of_equal_labels)
    return bool(n_changes >= expected_changes / 2)
