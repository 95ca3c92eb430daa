"""The keys of a private method on a table, from public numbers alone, since secret records cannot be tuned on.

The method works on standardised columns (`standard_units.py`), so a row has about the norm `sqrt(columns + 1)`. All
constants of the rule are here. They were chosen on other tables than those of `benchmarks/private_defaults.py`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

ROUNDS = 100  # More rounds cost time, and the tolerated noise then shortens their steps.
MOMENTUM = 0.9  # It makes up for correlated columns, which the standardisation leaves.
# A decreasing step already averages the noise, so differences gain nothing, and should cost little.
DIFF2_KEYS = {"restart_period": 2, "refresh_share": 0.9}
ADAM_STEP = 0.1  # Adam's steps do not depend on the size of the gradients.

SCALING_RELEASES = 4  # Each measures the columns in the units of the one before, and so can find a smaller scale.
LIMIT = 2.0  # of a standardised value in these releases. A larger one needs more noise.
SCALING_NOISE = 0.1  # their intended deviation. A rough scale is enough for training.
SCALING_SHARES = 0.02, 0.5  # the bounds of their share of the budget. The training needs the rest.
MOST_GAPS = 0.8  # the largest share of gaps for which a release corrects the mean of a column
LEAST_SCALE = 2.0  # times the root of `noise`. Rarer outliers would become enormous, and the noise hides them anyway.

TYPICAL_RESIDUAL = 0.7  # A smaller radius biases the probabilities, and a larger one adds noise.
SMALL_NOISE = 0.005  # of `noise sqrt(dim)`. Below it, the bias of clipping outweighs the noise, so the radii grow.
TOLERATED_NOISE = 0.7  # the deviation that the noise of all rounds may add to an output of the model


@dataclass(frozen=True)
class Rule:
    """The public numbers of a run.

    Attributes:
        noise: the weight of a record divided by mu, the whole budget in Gaussian differential privacy. It is 0 for a
            run without privacy.
        factor: the sensitivity of a sum, in clipping radii.
        squared_norm: that of a standardised row: 1 for each column, and 1 for the intercept.
        curvature: a bound of the second derivative of the loss in the model's outputs.
        penalty: the same for the penalty, in the parameters.
        depth: 2 for a model with hidden layers, whose gradients are larger, and otherwise 1.
    """

    noise: float
    factor: int
    dim: int
    squared_norm: int
    curvature: float
    penalty: float
    depth: int
    is_regression: bool

    @property
    def L(self) -> float:
        """A bound of the smoothness in standard units, by the trace of the Hessian."""
        return self.curvature * self.squared_norm + self.penalty

    def radii(self) -> dict[str, float]:
        """Return the norms of a typical gradient and difference, or more if the noise is small."""
        growth = max(1.0, SMALL_NOISE / (self.noise * math.sqrt(self.dim))) ** 0.25
        slope = TYPICAL_RESIDUAL * (2 if self.is_regression else 1) * self.depth
        return {"clip_grad": slope * math.sqrt(self.squared_norm) * growth, "clip_diff": self.L / 2 * growth**2}

    def first_step(self, rounds: int, momentum: float, radius: float | None) -> float:
        """Return the start of a linearly decreasing step size that is stable, and collects only tolerable noise."""
        stable = (1 + momentum) / self.L
        if not (self.noise and radius):
            return stable
        sum_of_steps = TOLERATED_NOISE / (self.depth * math.sqrt(self.squared_norm) * self.factor * radius * self.noise)
        return min(stable, 2 * (1 - momentum) * sum_of_steps / rounds)

    def scaling_noise(self, radius: float, share: float) -> float:
        """Return the deviation of a release of the scaling, if all of them have this share of the budget."""
        return self.factor * radius * self.noise * math.sqrt(SCALING_RELEASES / share)

    def scaling_share(self, radius: float) -> float:
        least, most = SCALING_SHARES
        return min(most, max(least, (self.scaling_noise(radius, 1) / SCALING_NOISE) ** 2))

    @property
    def least_share_of_range(self) -> float:
        """The smallest scale of a column, relative to half of its range. It is positive even without noise."""
        return min(1.0, max(1e-4, LEAST_SCALE * math.sqrt(self.noise)))

    @property
    def least_scale(self) -> float:
        """The scale below which the penalty would have more curvature than the loss, so that L would be no bound."""
        # The scale of a target also divides the penalty of hidden layers.
        n_scales = self.depth if self.is_regression else 1
        return min(1.0, self.penalty / self.curvature) ** (0.5 / n_scales)
