"""Finds unscaled columns, and a missing or penalised intercept, from the first two moments of a table."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.components.registry import comes_with_fedsim
from fedsim.data.files import Arrays, FileSource
from fedsim.data.known import Bundled, PackagedTable
from fedsim.data.readers.categories import DROP
from fedsim.data.records import as_stored
from fedsim.engine.sums import total_in_order
from fedsim.problems.build import OnArrays
from fedsim.problems.held_out import records_of
from fedsim.problems.parameters import (
    LeastSquaresParameters,
    LogisticParameters,
    MultinomialParameters,
    NonconvexLogisticParameters,
    RidgeParameters,
)
from fedsim.results.advice import Finding

if TYPE_CHECKING:
    from fedsim.data.records import Data
    from fedsim.runtime.prepared import Prepared

NORMALISE = "problem.data.normalise"
BIAS = "problem.data.bias"
# The largest second derivative of a record's loss in the outputs of a linear model.
CURVATURES: dict[type, float] = {
    LeastSquaresParameters: 2.0,
    RidgeParameters: 2.0,
    LogisticParameters: 0.25,
    NonconvexLogisticParameters: 0.25,
    MultinomialParameters: 0.5,
}
# Ratios of the scales of two columns. The condition number is at least their square.
HARMFUL_RATIO = 30
NOTICEABLE_RATIO = 3
TOLERATED_EXCESS = 0.05  # relative increase of the squared error by a wrong intercept
MOST_FEATURES = 300  # The second moments of wider tables would delay the start.
RECORDS_AT_ONCE = 4096
NO_INPUTS = "dates and identifiers of records are no useful inputs"


def table_of(p: Prepared) -> Table | None:
    """Return the table of a run, if it has dense rows of real data that the keys of its section prepare."""
    records = records_of(p.problem)
    options = p.scenario.components.get("problem")
    if isinstance(given := p.scenario.provided.problem, OnArrays) and p.setting.privacy is None:
        options = given.options(p.scenario.base)
    source = getattr(options, "data", None)
    if records is None or not isinstance(source, FileSource | Arrays | Bundled | PackagedTable):
        return None
    data = as_stored(records.data)
    has_rows = isinstance(data.features, np.ndarray) and data.features.ndim == 2 and data.labels.ndim == 1
    # A custom network may scale its inputs, and a given start only suits the present features.
    is_known_model = type(options) in CURVATURES or getattr(options, "model", None) in ("mlp", "softmax")
    is_free = comes_with_fedsim(source) and p.scenario.start["kind"] != "given"
    return Table(p, data, options) if has_rows and is_known_model and is_free else None


class Table:
    """The training records of a run. All ranks must use it together.

    It only uses means and extremes, which are the same whether each rank holds all records or a part of them.

    Attributes:
        options: the keys of the problem, with their defaults.
        curvature: the entry of `CURVATURES`, or None for a network.
    """

    def __init__(self, p: Prepared, data: Data, options: Any) -> None:
        self.data = data
        self.options = options
        self.curvature = CURVATURES.get(type(options))
        self._prepared = p

    def _combined(self, own: NDArray[np.float64], combine: np.ufunc = np.add) -> NDArray[np.float64]:
        """Return the sum of the arrays of all ranks, or with `np.maximum` their largest entries."""
        transport = self._prepared.layout.transport
        if transport.size == 1:
            return own
        start = np.full_like(own, -np.inf if combine is np.maximum else 0.0)
        return total_in_order(start, lambda _: own, np.arange(transport.size), transport, combine)

    def leaves_open(self, key: str) -> bool:
        """Return whether the user has not decided a key of the problem or of its data."""
        section = self._prepared.scenario.problem
        if section is None:  # An object does not tell which of its defaults were written.
            owner = self.options if hasattr(self.options, key) else self.options.data
            return getattr(owner, key, None) == getattr(type(owner), key, None)
        return key not in section and not (isinstance(section["data"], dict) and key in section["data"])

    def findings(self, has_failed: bool, minds_scale: bool) -> list[Finding]:
        """Return the faults of the preparation. If the run needs another command anyway, smaller ones count, too.

        `minds_scale` is false for Newton's method.
        """
        data, source = self.data, self.options.data
        # Without test records, a known data set serves to compare optimisers, and its model does not matter.
        is_for_prediction = isinstance(source, FileSource | Arrays) or data.common_sets or len(data.own_tests)
        if not has_failed and (not is_for_prediction or data.features.shape[1] > MOST_FEATURES):
            return []

        may_add_intercept = bool(self.curvature) and self.leaves_open("bias")
        # Centred columns cannot stand in for an intercept.
        may_centre = may_add_intercept or source.bias or not self.curvature
        if minds_scale and self.leaves_open("normalise") and may_centre and not data.ranged:
            ratio, cause = self._scales()
            if ratio > (NOTICEABLE_RATIO if has_failed else HARMFUL_RATIO):
                cause += ", and the model has no intercept" if may_add_intercept else ""
                return [Finding(cause, {NORMALISE: "columns", **self.free_intercept()})]
        if not self.curvature or data.features.shape[1] > MOST_FEATURES:
            return []

        if may_add_intercept and self._is_harmful(self._error(with_intercept=False) - self._error()):
            return [Finding("the model has no intercept, which these labels need", self.free_intercept())]
        if source.bias and (overrides := self.free_intercept()) and self._is_harmful(self._shrinkage() ** 2):
            return [Finding("the penalty pulls the intercept far from the mean of the labels", overrides)]
        return []

    def identifiers(self) -> list[Finding]:
        """Return a finding for text columns in which most records have their own value."""
        source = self.options.data
        dropped = getattr(source, "drop", None)
        if dropped is None or not isinstance(source, FileSource):
            return []
        declared = *(getattr(source, "categorical", None) or ()), *self.data.ranged
        fewest_values = max(50, 2 / 3 * self._prepared.problem.records.sum())
        names = [name for name, count in self.data.one_hot if count >= fewest_values and name not in declared]
        return [Finding(NO_INPUTS, {DROP: [*dropped, *names]})] if names else []

    def free_intercept(self) -> dict[str, Any]:
        """Return the overrides that give a linear model an intercept without a penalty, as far as they are open."""
        options = self.options
        if not self.curvature or not (options.data.bias or self.leaves_open("bias")):
            return {}
        overrides: dict[str, Any] = {} if options.data.bias else {BIAS: True}
        # A classifier would lose its strong convexity, and its intercept is no larger than its other coefficients.
        if getattr(options, "l2", 0) and self.data.task == "regression" and self.leaves_open("penalise_bias"):
            overrides["problem.penalise_bias"] = False
        if self._prepared.problem.has_composite and options.composite.parameters is None:
            overrides["problem.composite.parameters"] = ["*weight"]
        return overrides

    @property
    def largest_curvature(self) -> float:
        """The largest eigenvalue of the Hessian of the mean squared error, or 0 for a wide table."""
        d = self.data.features.shape[1]
        return 2 * float(np.linalg.eigvalsh(self._moments[:d, :d])[-1]) if d <= MOST_FEATURES else 0.0

    def _scales(self) -> tuple[float, str]:
        """Return the largest size of a column over the smallest spread of one, and a sentence on these columns.

        The size is the root mean square, and the spread half of the range, so rare values do not inflate the ratio.
        """
        a = self.data.features
        squares_and_count = self._combined(np.append(np.einsum("ij,ij->j", a, a, dtype=float), len(a)))
        sizes = np.sqrt(squares_and_count[:-1] / squares_and_count[-1])
        extremes = self._combined(np.array([-a.min(0, initial=np.inf), a.max(0, initial=-np.inf)], float), np.maximum)
        low, high = -extremes[0], extremes[1]
        spreads = np.where(high > low, (high - low) / 2, np.inf)
        large, small = int(sizes.argmax()), int(spreads.argmin())

        names = self.data.feature_names or range(len(sizes))
        examples = [f"{names[j]!r} is in [{low[j]:.4g}, {high[j]:.4g}]" for j in dict.fromkeys((large, small))]
        # An intercept is a column of size 1.
        ratio = max(sizes[large], 1) / min(spreads[small], 1)
        return float(ratio), f"the columns are unscaled ({', '.join(examples)})"

    @cached_property
    def _moments(self) -> NDArray[np.float64]:
        """The mean of `z z'` for `z = (features, 1, targets)`. Classes have one-hot targets, shifted to the sum 0."""
        data = self.data
        n_classes, d = len(data.classes), data.features.shape[1]
        total = np.zeros((d + 1 + max(n_classes, 1),) * 2)
        for start in range(0, len(data), RECORDS_AT_ONCE):
            rows = slice(start, start + RECORDS_AT_ONCE)
            labels = data.labels[rows, None]
            targets = (labels == np.arange(n_classes)) - 1 / n_classes if n_classes else labels
            z = np.hstack([data.features[rows], np.ones_like(labels, float), targets])
            total += z.T @ z
        total = self._combined(total)
        return total / total[d, d]

    def _fit(self, columns: slice) -> float:
        """Return the smallest mean squared error of a linear function of these entries of z."""
        moments = self._moments
        targets = slice(self.data.features.shape[1] + 1, None)
        products = moments[columns, targets]
        coefficients = np.linalg.lstsq(moments[columns, columns], products, rcond=None)[0]
        return float(np.trace(moments[targets, targets]) - np.sum(coefficients * products))

    def _error(self, with_intercept: bool = True) -> float:
        return self._fit(slice(self.data.features.shape[1] + with_intercept))

    def _is_harmful(self, excess: float) -> bool:
        """Return whether a further squared error matters."""
        d = self.data.features.shape[1]
        variance = self._fit(slice(d, d + 1))
        if self.data.classes:  # Decisions tolerate more. With centred columns, two classes pass up to a ratio of 2.
            return excess > variance / 8
        return excess > TOLERATED_EXCESS * max(self._error(), variance / 100)

    def _shrinkage(self) -> float:
        """Return by how much the penalties move the intercept of a regression on centred columns, or else 0."""
        d = self.data.features.shape[1]
        means, squares = self._moments[d], self._moments.diagonal()
        if self.data.classes or (means[: d - 1] ** 2 > squares[: d - 1] / 100).any():
            return 0.0
        # The intercept minimises `(b - mean)^2 + (l2 / 2) b^2 + r(b)`.
        problem = self._prepared.problem
        step = 1 / (2 + (getattr(self.options, "l2", 0) if self.leaves_open("penalise_bias") else 0))
        x = torch.zeros((1, d), dtype=torch.float64)
        x[0, -1] = 2 * step * means[-1]
        if problem.has_composite and comes_with_fedsim(self.options.composite) and step * problem.weak_convexity < 1:
            x = problem.prox(x, step)
        return float(means[-1] - x[0, -1])
