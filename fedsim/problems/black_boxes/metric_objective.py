"""Optimise the weights of a model for a metric without gradient: precision, recall, F1 or Jaccard."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
import torch

from fedsim.api.ranges import Count, NonNegativeFloat, Positive
from fedsim.data.draws import generator
from fedsim.data.record_lists import Parts
from fedsim.data.table import Data
from fedsim.errors import InputError
from fedsim.problems.black_boxes import tanh_network
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.parameters import OnRecords


@dataclass(frozen=True)
class MetricParameters(OnRecords):
    """Change the weights of a trained model to improve a metric. `f_i` is `1 - metric` on the records of client i.

    Half of every client's records are used to train the common initial model, and the other half defines `f_i`.

    Attributes:
        metric: `precision`, `recall`, `f1` or `jaccard`, averaged over the classes that occur in labels or predictions.
        change: largest change of a weight. x = 0.5 is the unchanged model.
        hidden: widths of the hidden tanh layers of the model.
        iterations: number of L-BFGS iterations for training the initial model.
        seed: seed for training the initial model.
        noise: standard deviation of the noise in every queried value.
    """

    metric: Literal["precision", "recall", "f1", "jaccard"] = "f1"
    change: Positive = 0.2
    hidden: list[Count] = field(default_factory=lambda: [10])
    iterations: Count = 300
    noise: NonNegativeFloat = 0.0
    seed: int = 0

    def from_records(self, data: Data, parts: Parts, seed: int) -> MetricOptimisation:
        """Return the problem for the clients' parts of the data."""
        return MetricOptimisation(self, data, parts)


class MetricOptimisation(BlackBox):
    """`f_i(x) = 1 - metric_i(w + change (2 x - 1))`, piecewise constant in x.

    Reference: arXiv 2308.04077, section 6.3. The paper uses the data set Covertype; use any available table here.
    """

    kind = "metric_optimisation"

    def __init__(self, p: MetricParameters, data: Data, parts: Parts) -> None:
        """Train the common network. A point x describes a change of its weights.

        `parts` has the record numbers of each node. Those at even positions train the network, and the others score it.
        """
        if data.task == "regression":
            raise InputError(f"problem metric_optimisation: data {data.name!r} has numbers as labels. Use classes")
        widths = (data.features.shape[1], *p.hidden, len(data.classes))
        n_weights = tanh_network.count(widths)
        super().__init__(len(parts), n_weights, p.noise)
        for node, part in enumerate(parts):
            if len(part) < 2:  # A node needs one record for training, and one for scoring.
                raise InputError(f"problem metric_optimisation: node {node} has fewer than two records")
        self._p = p
        self._widths = widths
        labels = np.asarray(data.labels, dtype=np.int64)
        training_records = np.concatenate([part[::2] for part in parts])
        self._weights = self._trained_weights(data.features[training_records], labels[training_records])
        self._inputs_and_labels: list[tuple[torch.Tensor, np.ndarray]] = []
        for part in parts:
            scoring_records = part[1::2]
            inputs = torch.from_numpy(np.ascontiguousarray(data.features[scoring_records]))
            self._inputs_and_labels.append((inputs, labels[scoring_records]))

    def _trained_weights(self, features: np.ndarray, labels: np.ndarray) -> torch.Tensor:
        """Return the weights of the initial network, trained on these records."""
        rng = generator(self._p.seed, "model")
        return tanh_network.trained(self._widths, features, labels, rng, l2=1e-5, iterations=self._p.iterations)

    def evaluate(self, points: torch.Tensor, node: int) -> torch.Tensor:
        """Return `1 - metric` `[count]` on one client's records."""
        inputs, labels = self._inputs_and_labels[node]
        return torch.tensor([1.0 - self._score(x, inputs, labels) for x in points], dtype=torch.float64)

    def _score(self, x: torch.Tensor, inputs: torch.Tensor, labels: np.ndarray) -> float:
        """Return the metric on these records for the network whose trained weights are changed by x.

        x is in the unit cube: 0.5 keeps a weight, and 0 and 1 move it by `-change` and `+change`.
        """
        weights = self._weights + self._p.change * (2.0 * x - 1.0)
        with torch.no_grad():
            predicted = tanh_network.logits(weights, self._widths, inputs).argmax(dim=1).numpy()
        return score(self._p.metric, labels, predicted, self._widths[-1])

    def metrics(self) -> dict[str, Callable[[torch.Tensor], float]]:
        """Return the metric over all clients' records together."""
        inputs = torch.cat([node_inputs for node_inputs, _ in self._inputs_and_labels])
        labels = np.concatenate([node_labels for _, node_labels in self._inputs_and_labels])
        # A metric gets the mean point as `x [1, dim]`, which may be outside the unit cube.
        return {self._p.metric: lambda x: self._score(x[0].clamp(0.0, 1.0), inputs, labels)}

    def facts(self) -> dict[str, Any]:
        """Return the metric's name, the number of weights, and the number of records that each client scores on."""
        record_counts = [len(labels) for _, labels in self._inputs_and_labels]
        return {"metric": self._p.metric, "weights": self.dim, "records": record_counts}


def score(metric: str, labels: np.ndarray, predicted: np.ndarray, classes: int) -> float:
    """Return the mean of precision, recall, F1 or Jaccard over the classes that occur. A value 0/0 counts as 0."""
    # Rows are true classes, and columns are predicted ones.
    confusion = np.bincount(labels * classes + predicted, minlength=classes * classes).reshape(classes, classes)
    hits = np.diag(confusion).astype(float)
    n_true = confusion.sum(axis=1)
    n_predicted = confusion.sum(axis=0)
    denominators = {
        "precision": n_predicted,
        "recall": n_true,
        "f1": (n_true + n_predicted) / 2.0,
        "jaccard": n_true + n_predicted - hits,
    }
    denominator = denominators[metric]
    by_class = np.divide(hits, denominator, out=np.zeros(classes), where=denominator > 0)
    occurs = (n_true + n_predicted) > 0
    return float(by_class[occurs].mean())
