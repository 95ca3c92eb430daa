"""Empirical lower bounds on epsilon from the results of an attack."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray


def certified_epsilon(statistic: NDArray[np.float64], upper: NDArray[np.bool_], delta: float, error: float) -> float:
    """Return a lower bound on epsilon that is wrong with a probability of at most `error`.

    Each trial runs on one of two neighbouring data sets, and an attack guesses which from a statistic. Half of the
    trials determine its threshold. The other half gives confidence limits for its true and false positive rates, TPR
    and FPR (Clopper & Pearson, *Biometrika* 26, 1934). Then `eps >= log((TPR - delta) / FPR)`, whichever data set
    counts as positive.

    Args:
        statistic: statistic of the attack in each trial, `[N]`.
        upper: whether the trial used the data set on which the statistic tends to be larger, `[N]`.
        delta: delta of the privacy guarantee.
        error: largest probability that the bound is wrong.
    """
    error_per_rate = error / 4  # two orders of the data sets, with two rates each
    in_given_order = _held_out_epsilon(statistic, upper, delta, error_per_rate)
    in_reverse_order = _held_out_epsilon(-statistic, np.logical_not(upper), delta, error_per_rate)
    return max(0.0, in_given_order, in_reverse_order)


def _held_out_epsilon(
    statistic: NDArray[np.float64], is_positive: NDArray[np.bool_], delta: float, significance: float
) -> float:
    """Choose an attack's best threshold on the even trials, and return its bound on epsilon on the odd ones.

    Args:
        statistic: the attack's value in each trial. Above the threshold, the attack guesses "positive".
        is_positive: the true answer of each trial.
        significance: the largest probability that one confidence limit is wrong.
    """

    def epsilon_on(trials: slice, threshold: float) -> float:
        counts = _attack_counts(statistic[trials], is_positive[trials], threshold)
        return _epsilon_lower_bound(*counts, delta, significance)

    even, odd = slice(0, None, 2), slice(1, None, 2)
    # Try 200 thresholds, spread over nearly the whole range of the statistic.
    thresholds = np.quantile(statistic[even], np.linspace(0.02, 0.999, 200))
    epsilon_by_threshold = [epsilon_on(even, threshold) for threshold in thresholds]
    return epsilon_on(odd, thresholds[int(np.argmax(epsilon_by_threshold))])


def _attack_counts(
    statistic: NDArray[np.float64], is_positive: NDArray[np.bool_], threshold: float
) -> tuple[int, int, int, int]:
    """Return the numbers of true positives, of all positives, of false positives, and of all negatives."""
    is_flagged = statistic > threshold
    true_positives = int((is_flagged & is_positive).sum())
    false_positives = int((is_flagged & ~is_positive).sum())
    return true_positives, int(is_positive.sum()), false_positives, int((~is_positive).sum())


def _epsilon_lower_bound(
    true_positives: int, positives: int, false_positives: int, negatives: int, delta: float, significance: float
) -> float:
    """Return the bound `log((TPR - delta) / FPR)` on epsilon, from an attack's true and false positive rates.

    It uses a lower confidence limit of TPR and an upper one of FPR. Each is wrong with a probability of at most
    `significance`. These Clopper-Pearson limits are quantiles of beta distributions, which `betaincinv` computes.
    """
    from scipy.special import betaincinv

    if not true_positives or not negatives:
        return 0.0
    true_rate_low = float(betaincinv(true_positives, positives - true_positives + 1, significance))
    if false_positives == negatives:
        false_rate_high = 1.0
    else:
        false_rate_high = float(betaincinv(false_positives + 1, negatives - false_positives, 1 - significance))
    return math.log((true_rate_low - delta) / false_rate_high) if true_rate_low > delta else 0.0


def simulated_delta(
    releases: Iterable[tuple[float, float]],
    epsilon: float,
    draws: int,
    rng: np.random.Generator,
    replaced: bool = False,
) -> tuple[float, float]:
    """Return a Monte Carlo estimate of delta for Gaussian releases at a given epsilon, and its standard error.

    It samples privacy losses and does not use the accountant: `delta = E max(0, 1 - exp(epsilon - loss))`. Either of
    two neighbouring data sets may be the true one. Both cases are simulated, and the larger delta is returned.

    Args:
        releases: noise multiplier and Poisson sampling rate of each release.
        epsilon: epsilon of the privacy guarantee.
        draws: number of samples.
        rng: random generator.
        replaced: whether the second data set replaces the record by one with the negated contribution. Otherwise, the
            record contributes nothing there.
    """
    # The contribution of the record in each data set, in units of the sensitivity.
    in_first, in_second = (0.5, -0.5) if replaced else (1.0, 0.0)
    losses_if_first = np.zeros(draws)
    losses_if_second = np.zeros(draws)
    for z, rate in releases:
        noise = rng.standard_normal(draws) * z
        is_sampled = rng.random(draws) < rate
        losses_if_first += _privacy_losses(noise + in_first * is_sampled, in_first, in_second, z, rate)
        losses_if_second += _privacy_losses(noise + in_second * is_sampled, in_second, in_first, z, rate)
    # The pairs (delta, standard error) are compared by their delta.
    return max(_delta_with_error(losses_if_first, epsilon), _delta_with_error(losses_if_second, epsilon))


def _privacy_losses(
    output: NDArray[np.float64], true_contribution: float, other_contribution: float, z: float, rate: float
) -> NDArray[np.float64] | float:
    """Return the log of how much likelier each output is with the record's true contribution than with the other."""
    log_ratio_if_true = _log_likelihood_ratio(output, true_contribution, z, rate)
    return log_ratio_if_true - _log_likelihood_ratio(output, other_contribution, z, rate)


def _delta_with_error(losses: NDArray[np.float64], epsilon: float) -> tuple[float, float]:
    """Return the mean of `max(0, 1 - exp(epsilon - loss))` over sampled privacy losses, and its standard error."""
    excess = np.maximum(0.0, -np.expm1(epsilon - losses))
    return float(excess.mean()), float(excess.std() / math.sqrt(len(losses)))


def _log_likelihood_ratio(
    output: NDArray[np.float64], contribution: float, noise_deviation: float, rate: float
) -> NDArray[np.float64] | float:
    """Return the log of how much likelier a noisy `output` is with a record in the data than from noise alone.

    With the probability `rate`, the record is sampled and adds its `contribution` to normal noise.
    """
    if not contribution:
        return 0.0
    log_ratio_if_sampled = contribution * (output - contribution / 2) / noise_deviation**2  # of two normal densities
    sampled_term = np.log(rate) + log_ratio_if_sampled
    unsampled_term = np.log1p(-rate) if rate < 1 else -np.inf
    return np.logaddexp(unsampled_term, sampled_term)


def separation(statistic: NDArray[np.float64], upper: NDArray[np.bool_]) -> float:
    """Return how far apart an attack's statistic is on two neighbouring data sets, in pooled standard deviations.

    `upper [N]` marks the trials that used the data set with the larger statistic. The result estimates the parameter mu
    of Gaussian differential privacy, with the standard error 2/sqrt(N).
    """
    on_upper = statistic[upper]
    on_lower = statistic[~upper]
    if min(len(on_upper), len(on_lower)) < 2:
        return math.nan
    squared_deviations = on_upper.var(ddof=1) * (len(on_upper) - 1) + on_lower.var(ddof=1) * (len(on_lower) - 1)
    pooled_deviation = math.sqrt(squared_deviations / (len(on_upper) + len(on_lower) - 2))
    distance = float(on_upper.mean() - on_lower.mean())
    if pooled_deviation == 0:  # Without any noise, every difference tells the data sets apart.
        return math.copysign(math.inf, distance) if distance else 0.0
    return distance / pooled_deviation
