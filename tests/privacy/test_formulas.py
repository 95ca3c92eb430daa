"""The formulas of advice, calibration and audits, against calculations by hand at values that are not neutral."""

import math

import numpy as np
import pytest
from scipy import stats

from fedsim.api.privacy import Planned, Privacy
from fedsim.errors import InputError
from fedsim.privacy import noise_multipliers
from fedsim.privacy.bounds import _attack_counts, _epsilon_lower_bound, certified_epsilon, separation, simulated_delta
from fedsim.privacy.gaussian import delta_of, mu_of
from fedsim.privacy.restart_period import advise
from fedsim.privacy.statement import statement

PRIVACY = Privacy(epsilon=3.0, delta=1e-5)
SETTING = {"dim": 30, "unit_weight": 2e-4, "clip_grad": 0.7, "clip_diff": 1.3, "eta": 0.6}


def stable_period(rounds, share, part=1.0):
    """Return the period T with `d (eta s)^2 T = 1`, where s is the noise of a difference per unit of distance."""
    multiplier = math.sqrt(rounds / ((1 - share) * part)) / mu_of(3.0, 1e-5)
    noise = multiplier * 2 * 1.3 * 2e-4
    return 1 / (30 * (0.6 * noise) ** 2)


def test_the_advised_period_is_half_of_the_stable_one():
    """It is at most half of the rounds, and 1 if differences amplify their noise at once."""
    advice = advise(PRIVACY, 2000, **SETTING, refresh_share=0.7, part=0.9)
    assert advice.stable_period == pytest.approx(stable_period(2000, 0.7, 0.9))
    assert (advice.period, advice.refresh_share) == (int(advice.stable_period / 2), 0.7)
    assert 1 < advice.period < 200
    assert advise(PRIVACY, 100, **SETTING, refresh_share=0.7).period == 50
    for share, assumed in [(0.7, 0.7), (None, 0.8)]:
        advice = advise(PRIVACY, 40_000, **SETTING, refresh_share=share)
        assert advice.stable_period == pytest.approx(stable_period(40_000, assumed))
    hopeless = advise(PRIVACY, 100_000, **SETTING)
    assert (hopeless.period, hopeless.refresh_share) == (1, 1.0)


def test_the_advised_share_balances_the_errors_of_refreshes_and_differences():
    """The error `A / share + B / (1 - share)` is lowest at `sqrt(A) / (sqrt(A) + sqrt(B))`."""
    advice = advise(PRIVACY, 2000, **SETTING)
    assert advice.stable_period == pytest.approx(stable_period(2000, advice.refresh_share))
    refreshes = math.ceil(2000 / advice.period)
    refresh_noise = math.sqrt(refreshes / advice.refresh_share) / mu_of(3.0, 1e-5) * 2 * 0.7 * 2e-4
    squared_step = 0.6**2 * 30 * refresh_noise**2
    of_refreshes = refreshes * 0.7**2
    of_differences = (2000 - refreshes) * 1.3**2 * squared_step * advice.period / 2
    assert 0.5 < advice.refresh_share < 0.95
    assert advice.refresh_share == pytest.approx(1 / (1 + math.sqrt(of_differences / of_refreshes)), rel=1e-6)


def test_the_first_guess_for_sampled_releases_is_the_central_limit():
    """`count rate^2 (exp(z^-2) - 1)` is their share of mu^2."""
    z = noise_multipliers._first_guess(Planned("local", 300, rate=0.05), 0.3, 0.8)
    assert 300 * 0.05**2 * math.expm1(z**-2) == pytest.approx(0.3 * 0.8**2)


def test_shares_are_relative_and_releases_that_never_happen_get_none():
    """Shares of 3 and 1 are three quarters and one quarter of mu^2."""
    plan = [Planned("refresh", 7, 3.0), Planned("difference", 40, 1.0), Planned("local", 0, 5.0)]
    z = noise_multipliers.multipliers(PRIVACY, plan)
    mu = mu_of(3.0, 1e-5)
    assert z == pytest.approx({"refresh": math.sqrt(7 / 0.75) / mu, "difference": math.sqrt(40 / 0.25) / mu})
    given = Privacy(multipliers={"refresh": 2.0, "difference": 3.0}, delta=1e-5)
    assert noise_multipliers.multipliers(given, plan) == given.multipliers


def test_the_promise_of_a_plan_errs_towards_less_noise():
    """Releases without sampling become one, whose multiplier is rounded down."""
    plan = [Planned("a", 8), Planned("b", 18), Planned("c", 5, rate=0.2), Planned("d", 0, rate=0.3), Planned("e", 0)]
    (whole, rate, count), sampled = noise_multipliers.promised({"a": 2.0, "b": 3.0, "c": 1.5}, plan)
    assert 0.5 - 1e-9 < whole < 0.5
    assert (rate, count, sampled) == (1, 1, (1.5, 0.2, 5))


def test_a_delta_above_the_chance_to_be_sampled_is_rejected():
    """Three draws at 0.1 % take a unit with probability 0.3 %."""
    with pytest.raises(InputError, match=r"probability 0\.003,"):
        noise_multipliers.multipliers(Privacy(epsilon=1.0, delta=0.004), [Planned("a", 3, rate=0.001)])


@pytest.mark.parametrize(("true", "false"), [(70, 9), (90, 0), (88, 60), (3, 1), (90, 110)])
def test_the_bound_of_an_attack_uses_exact_binomial_intervals(true, false):
    """The true rate is at its lower limit among 90 trials, and the false rate at its upper limit among 110."""
    low = stats.binomtest(true, 90, alternative="greater").proportion_ci(0.98).low
    high = stats.binomtest(false, 110, alternative="less").proportion_ci(0.98).high
    expected = math.log((low - 0.05) / high) if low > 0.05 else 0.0
    assert _epsilon_lower_bound(true, 90, false, 110, 0.05, 0.02) == pytest.approx(expected, rel=1e-6)


def test_an_attack_without_hits_or_negatives_proves_nothing():
    """Only values above the threshold are guesses for the upper data set."""
    assert _epsilon_lower_bound(0, 90, 0, 110, 0.0, 0.02) == _epsilon_lower_bound(50, 90, 0, 0, 0.0, 0.02) == 0
    is_upper = np.array([True, True, True, False, False])
    assert _attack_counts(np.array([3.0, 2.0, 1.0, 2.0, 0.0]), is_upper, 1.0) == (2, 3, 1, 2)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_leak_is_found_on_either_side(sign):
    """A third of the trials of one data set stand out, and all others are equal."""
    is_upper = np.arange(1200) % 4 < 2
    stands_out = (is_upper == (sign > 0)) & (np.arange(1200) % 3 == 0)
    low = stats.binomtest(100, 300, alternative="greater").proportion_ci(0.99).low
    high = 1 - 0.01 ** (1 / 300)
    assert certified_epsilon(sign * stands_out * 1.0, is_upper, 0.0, 0.04) == pytest.approx(math.log(low / high))


@pytest.mark.parametrize("replaced", [False, True])
def test_simulated_releases_have_the_exact_delta(replaced):
    """Without sampling, it is the closed formula. With sampling, it is the integral over both densities."""
    rng = np.random.default_rng(3)
    delta, error = simulated_delta([(1.5, 1.0), (2.0, 1.0)], 0.4, 40_000, rng, replaced)
    assert delta == pytest.approx(delta_of(0.4, math.hypot(1 / 1.5, 1 / 2)), abs=0.005)
    assert 0.0005 < error < 0.002
    seen, width = np.linspace(-8, 8, 8001, retstep=True)
    means = (0.5, -0.5) if replaced else (1.0, 0.0)
    one, other = (0.7 * stats.norm.pdf(seen, 0, 0.6) + 0.3 * stats.norm.pdf(seen, mean, 0.6) for mean in means)
    exact = max(np.maximum(p - math.exp(0.1) * q, 0).sum() * width for p, q in [(one, other), (other, one)])
    assert simulated_delta([(0.6, 0.3)], 0.1, 40_000, rng, replaced)[0] == pytest.approx(exact, abs=0.005)


def test_the_separation_is_the_difference_of_means_in_pooled_deviations():
    """Student's statistic has a further factor for the sizes of the groups. One trial has no deviation."""
    values = np.array([3.0, 5.5, 4.1, 7.0, 1.0, 2.5, 0.2])
    is_upper = np.arange(7) < 4
    expected = stats.ttest_ind(values[:4], values[4:]).statistic * math.sqrt(1 / 4 + 1 / 3)
    assert separation(values, is_upper) == pytest.approx(expected)
    assert math.isnan(separation(values, np.arange(7) < 1))


def test_a_statistic_without_noise_separates_completely_or_not_at_all():
    """There is no division by zero."""
    is_upper = np.arange(6) < 3
    assert separation(1.0 + is_upper, is_upper) == math.inf
    assert separation(1.0 - is_upper, is_upper) == -math.inf
    assert separation(np.ones(6), is_upper) == 0


def test_the_statement_names_who_is_trusted():
    """A run without privacy has none, and a study names its unprotected runs."""
    facts = {"epsilon": 2.0, "delta": 1e-5, "unit": "record", "relation": "zero_out", "trust": "central"}
    facts["secure_noise"] = True
    assert statement({}) == []
    assert "but not from the server" in statement({"privacy": facts})[1]
    assert "including the server" in statement({"privacy": facts | {"trust": "secagg"}})[1]
    assert "server" not in statement({"privacy": facts | {"trust": "local"}})[1]
    study = facts | {"runs": 3, "epsilon_of_private_runs": 4.0, "unprotected_runs": 1}
    assert "no guarantee for the whole study" in statement({"privacy": study})[0]


def test_the_statement_rounds_epsilon_up():
    """A rounded epsilon never claims more privacy than the exact one."""
    study = {"runs": 3, "epsilon_of_private_runs": 10.0004, "delta": 1e-5, "unit": "record", "relation": "zero_out"}
    study |= {"trust": "central", "secure_noise": True}
    assert "(10.01, 1e-05)-DP" in statement({"privacy": study})[0]
