"""Recommended restart period and division of the privacy budget for DIFF2. They do not use any data.

fedsim uses its own constants for theorem 4.3 of the paper. Within a stage of T rounds, the error of the estimator grows
with `kappa T`, where `kappa = d (eta s2)^2` and s2 is the noise of a difference per unit of distance. Beyond
`kappa T = 1`, the noise of differences amplifies itself.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from fedsim.api.privacy import Privacy
from fedsim.privacy.gaussian import mu_of


@dataclass(frozen=True)
class Advice:
    """Recommendation for DIFF2.

    Attributes:
        stable_period: period T at which `kappa T = 1`.
        period, refresh_share: values that `auto` uses. With a period of 1, DIFF2 has no advantage.
        why: explanation in one sentence.
    """

    stable_period: float
    period: int
    refresh_share: float
    why: str


_SHARE_IN_PAPER = 0.8  # of the budget for refreshes, as in the paper
_MIN_SHARE = 0.5  # smallest recommended share for refreshes
_MAX_SHARE = 0.95  # largest recommended share for refreshes
_N_FIXED_POINT_STEPS = 20


@dataclass(frozen=True)
class _NoiseModel:
    """The numbers that determine the noise of DIFF2. See `advise` for most of them.

    Attributes:
        mu: the budget of refreshes and differences, in Gaussian differential privacy.
        sensitivity_in_radii: by how many clipping radii one record can change a sum.
    """

    mu: float
    sensitivity_in_radii: int
    rounds: int
    dim: int
    unit_weight: float
    clip_grad: float
    clip_diff: float
    eta: float

    def stable_period(self, refresh_share: float) -> float:
        """Return the period `1 / kappa`, from which on the noise of differences amplifies itself.

        kappa is the expected squared norm of one difference's noise, relative to that of the gradient. If a difference
        is released in every round, `kappa = dim * rounds * relative_sensitivity^2 / difference_budget`.
        """
        # In Gaussian differential privacy, the whole budget is mu^2, and the releases divide it among them.
        difference_budget = (1 - refresh_share) * self.mu**2
        relative_sensitivity = self._relative_sensitivity_of_difference()
        return difference_budget / (self.dim * self.rounds * relative_sensitivity**2)

    def _relative_sensitivity_of_difference(self) -> float:
        """Return the most by which one record can change a released difference, divided by the gradient's norm `|g|`.

        A step has the length `eta |g|`, so a record's difference is clipped to the radius `clip_diff eta |g|`. It is
        then multiplied by the record's weight in the objective, which is at most `unit_weight`.
        """
        return self.eta * self.sensitivity_in_radii * self.clip_diff * self.unit_weight

    def recommended_period(self, refresh_share: float) -> int:
        """Return half of the stable period, but at most half of the rounds, and at least 1.

        The first steps may be long, which no public number tells. A second refresh discards the noise of their
        differences, and at most doubles that of the refreshes.
        """
        half_stable = math.floor(self.stable_period(refresh_share) / 2)
        return max(1, min(half_stable, math.ceil(self.rounds / 2)))

    def best_share(self) -> float:
        """Return the share of the privacy budget for refreshes that balances their error with that of the differences.

        A refresh is a round with a full gradient, and the period is the number of rounds from one to the next. Share
        and period depend on each other, so a fixed-point iteration finds them.
        """
        share = _SHARE_IN_PAPER
        for _ in range(_N_FIXED_POINT_STEPS):
            share = self._balanced_share(share, self.recommended_period(share))
        return share

    def _balanced_share(self, share: float, period: int) -> float:
        """Return the next share of the privacy budget for refreshes, as one step of a fixed-point iteration.

        With the share s, the error is proportional to `refresh_error / s + difference_error / (1 - s)`. The result
        minimises this within the allowed range, with `difference_error` evaluated at the current `share`.
        """
        n_refreshes = math.ceil(self.rounds / period)
        n_differences = self.rounds - n_refreshes
        if n_differences == 0:
            return _SHARE_IN_PAPER
        # The variance of a release's noise is proportional to `number of such releases * clipping radius^2`.
        refresh_error = n_refreshes * self.clip_grad**2
        refresh_noise = self._squared_norm_of_refresh_noise(share, n_refreshes)
        difference_error = self._difference_error(period, n_differences, refresh_noise)

        minimiser = math.sqrt(refresh_error) / (math.sqrt(refresh_error) + math.sqrt(difference_error))
        return min(_MAX_SHARE, max(_MIN_SHARE, minimiser))

    def _difference_error(self, period: int, n_differences: int, refresh_noise: float) -> float:
        """Return `n_differences * clipping radius^2`, times the mean number of differences whose noise accumulates.

        The radius is `clip_diff * eta * |v|`, where v is the noisy gradient along which the model steps. We assume that
        v is mostly the noise of the last refresh, so `|v|^2` is the squared norm of that noise, `refresh_noise`.
        """
        mean_n_accumulated = period / 2  # Each refresh discards the noise of earlier differences.
        return mean_n_accumulated * n_differences * self.clip_diff**2 * self.eta**2 * refresh_noise

    def _squared_norm_of_refresh_noise(self, share: float, n_refreshes: int) -> float:
        """Return the expected squared norm of one refresh's noise, if all refreshes use this share of the budget."""
        sensitivity = self.sensitivity_in_radii * self.unit_weight * self.clip_grad
        refresh_budget = share * self.mu**2  # Budgets add up as mu^2 in Gaussian differential privacy.
        return self.dim * n_refreshes / refresh_budget * sensitivity**2


def advise(
    privacy: Privacy,
    rounds: int,
    dim: int,
    unit_weight: float,
    clip_grad: float,
    clip_diff: float,
    eta: float,
    refresh_share: float | None = None,
    part: float = 1.0,
) -> Advice:
    """Return the recommended period and division of the budget for `rounds` rounds at (epsilon, delta).

    DIFF2 releases a full gradient (a refresh) once per period, and differences of gradients in the other rounds. Beyond
    the stable period, the noise of the differences amplifies itself, so at most half of it is recommended.

    Args:
        privacy: privacy options, with an epsilon.
        rounds: number of rounds.
        dim: length of a model.
        unit_weight: largest weight of one record in the objective. If the workers add the noise, pass the weight at
            which a trusted server would add as much.
        clip_grad: clipping radius of gradients.
        clip_diff: clipping radius of gradient differences, per unit of distance.
        eta: step size.
        refresh_share: the share of `part` that refreshes use. If it is None, the function also recommends this share.
        part: share of the whole budget for refreshes and differences together. Local steps use the remaining budget.
    """
    assert privacy.epsilon is not None
    # mu expresses (epsilon, delta) as a single number, the parameter of Gaussian differential privacy.
    mu_of_whole_budget = mu_of(privacy.epsilon, privacy.delta)
    mu_without_local_steps = math.sqrt(part) * mu_of_whole_budget  # Budgets add up as mu^2.
    noise_model = _NoiseModel(
        mu=mu_without_local_steps,
        sensitivity_in_radii=privacy.factor,
        rounds=rounds,
        dim=dim,
        unit_weight=unit_weight,
        clip_grad=clip_grad,
        clip_diff=clip_diff,
        eta=eta,
    )
    if refresh_share:
        return _advice_for_given_share(noise_model, refresh_share)
    return _advice_with_best_share(noise_model)


def _advice_for_given_share(noise_model: _NoiseModel, refresh_share: float) -> Advice:
    """Recommend a period for the share of the budget that the user has given to refreshes."""
    period = noise_model.recommended_period(refresh_share)
    return _explained(noise_model.stable_period(refresh_share), period, refresh_share, noise_model.rounds)


def _advice_with_best_share(noise_model: _NoiseModel) -> Advice:
    """Recommend both the share of the budget for refreshes (full gradients), and the period between two of them.

    The advice also reports the stable period: the longest one before the noise of differences amplifies itself.
    """
    best_share = noise_model.best_share()
    period = noise_model.recommended_period(best_share)
    # With a period of 1, there are no differences against which the share could be balanced. The stable period is
    # then reported for a fixed share.
    share_for_stable_period = _SHARE_IN_PAPER if period == 1 else best_share
    stable_period = noise_model.stable_period(share_for_stable_period)
    return _explained(stable_period, period, best_share, noise_model.rounds)


def _explained(stable_period: float, period: int, share: float, rounds: int) -> Advice:
    """Return a recommendation with its reason, or the advice to use no differences if the stable period is below 2."""
    if stable_period < 2:
        why = (
            f"DIFF2 does not help here, because the noise of its differences grows after {stable_period:.3g} rounds."
            " A restart_period above 1 needs more records, fewer rounds or parameters, or a smaller eta * clip_diff"
        )
        return Advice(stable_period, period=1, refresh_share=1.0, why=why)
    why = (
        f"the recommended restart_period is {period}: half of the stable period {stable_period:.3g}, and at most"
        f" half of {rounds} rounds"
    )
    if period > 1:
        why += f". Full gradients use {share:.0%} of the privacy budget"
    return Advice(stable_period, period, share, why)
