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

    Args:
        privacy: privacy options, with an epsilon.
        rounds: number of rounds.
        dim: length of a model.
        unit_weight: largest weight of one record in the objective.
        clip_grad: clipping radius of gradients.
        clip_diff: clipping radius of gradient differences, per unit of distance.
        eta: step size.
        refresh_share: share of the budget for refreshes. If it is None, the function also recommends this share.
        part: share of the budget for refreshes and differences together. Local steps use the remaining budget.
    """
    assert privacy.epsilon is not None
    mu = math.sqrt(part) * mu_of(privacy.epsilon, privacy.delta)
    # Noise of a difference, divided by its noise multiplier and the norm of the gradient.
    relative_noise = eta * privacy.factor * clip_diff * unit_weight

    def stable(share: float) -> float:
        """Return the period at which the noise of differences begins to amplify itself."""
        return (1 - share) * mu**2 / (dim * rounds * relative_noise**2)

    def balanced(share: float, period: int) -> float:
        """Return the share `sqrt(A) / (sqrt(A) + sqrt(B))` for refreshes, limited to the range from 0.5 to 0.95.

        A and B are the errors of refreshes and of differences. B uses the step length that results from the noise of
        refreshes.
        """
        refreshes = math.ceil(rounds / period)
        differences = rounds - refreshes
        if not differences:
            return 0.8
        noise = dim * refreshes / (share * mu**2) * (privacy.factor * unit_weight * clip_grad) ** 2
        of_refreshes = refreshes * clip_grad**2
        of_differences = period / 2 * differences * clip_diff**2 * eta**2 * noise
        return min(0.95, max(0.5, math.sqrt(of_refreshes) / (math.sqrt(of_refreshes) + math.sqrt(of_differences))))

    def recommended(share: float) -> int:
        return max(1, min(math.floor(stable(share) / 2), rounds // 10))

    share = refresh_share or 0.8
    if not refresh_share:
        # This is a fixed-point iteration, since share and period depend on each other.
        for _ in range(20):
            share = balanced(share, recommended(share))
    period = recommended(share)
    # A period of 1 has no differences and no meaningful share, so the stable period then uses the default share.
    stable_period = stable(share if period > 1 or refresh_share else 0.8)
    if stable_period < 2:
        why = (
            f"DIFF2 does not help here, because the noise of its differences grows after {stable_period:.3g} rounds."
            " Set restart_period: 1, which is DP-GD, or use more records, fewer rounds or parameters, or a smaller"
            " eta * clip_diff"
        )
        return Advice(stable_period, 1, 1.0, why)
    why = (
        f"the recommended restart_period is {period}: half of the stable period {stable_period:.3g}, and at most a"
        f" tenth of {rounds} rounds. Full gradients use {share:.0%} of the privacy budget"
    )
    return Advice(stable_period, period, share, why)
