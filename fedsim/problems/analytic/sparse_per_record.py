"""Per-record gradients of a linear model on sparse features.

The gradient of a record is the outer product `s a'` of its output gradient s and its features a. Norms and sums of such
products only read the non-zero features, so clipping takes about as long as an ordinary gradient.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import Gradients
from fedsim.problems.dense_per_record import DenseRecords, Layer, OutputGradient


@dataclass(frozen=True)
class SparseGradients(Gradients):
    """The gradients of m records, which form one group of parameters.

    Attributes:
        features: a CSR array `[m, inputs]`.
        output_gradients: `[m, outputs]`.
    """

    features: Any
    output_gradients: torch.Tensor

    def squared_norms(self) -> torch.Tensor:
        """Return the squared norms `[m, 1]`, as `|s a'|^2 = |s|^2 |a|^2`."""
        of_features = torch.from_numpy(self.features.power(2).sum(axis=1))
        of_outputs = self.output_gradients.square().sum(dim=1)
        return (of_outputs * of_features)[:, None]

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        """Return the sum `[outputs * inputs]` of the records' gradients `s a'`, with `weights [m, 1]`."""
        weighted_gradients = (weights * self.output_gradients).numpy()
        by_input_and_output = self.features.T @ weighted_gradients
        # The flat model has the layout `[outputs, inputs]`.
        return torch.from_numpy(by_input_and_output.T.ravel())

    def scaled(self, factors: torch.Tensor) -> SparseGradients:
        return replace(self, output_gradients=factors * self.output_gradients)

    def minus(self, other: SparseGradients) -> SparseGradients:
        """Return the differences `(s - s_) a'` from the gradients of the same records at another model."""
        return replace(self, output_gradients=self.output_gradients - other.output_gradients)


@dataclass
class SparseRecords:
    """Per-record gradients of a linear model in float64.

    Attributes:
        output_gradient: gradient of each record's loss with respect to the model's outputs, `[m, outputs]`.
        records: `(node, record numbers) -> (CSR features [m, inputs], labels [m])`.
        layer: the shape of the model.
        chunk: number of records that are processed at a time.
    """

    output_gradient: OutputGradient
    records: Callable[[int, NDArray[np.int64]], tuple[Any, torch.Tensor]]
    layer: Layer
    chunk: int = 1 << 16

    def as_dense(self) -> DenseRecords:
        def dense(node: int, records: NDArray[np.int64]) -> tuple[torch.Tensor, torch.Tensor]:
            features, labels = self.records(node, records)
            return torch.from_numpy(features.toarray()), labels

        return DenseRecords([self.layer], "none", self.output_gradient, dense)

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> SparseGradients:
        """Return the gradients of these records of a node at `x [dim]`, without the regulariser."""
        features, labels = self.records(node, records)
        weights_by_output = x.numpy(force=True).reshape(-1, features.shape[1])
        outputs = torch.from_numpy(features @ weights_by_output.T)
        return SparseGradients(features, self.output_gradient(outputs, labels))
