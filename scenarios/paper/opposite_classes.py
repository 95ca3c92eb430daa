"""The partition of Yan et al. (ICML 2023)."""

from dataclasses import dataclass

import numpy as np

from fedsim.data.partition import Partition


@dataclass(frozen=True, kw_only=True)
class OppositeClasses(Partition):
    """With ten classes and five nodes, node i has all records of the classes i and 9 - i."""

    kind = "opposite_classes"

    def split(self, data, n, rng):
        pair = np.minimum(data.labels, len(data.classes) - 1 - data.labels)
        return [np.flatnonzero(pair % n == node) for node in range(n)]
