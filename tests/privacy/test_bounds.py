"""The lower bound on epsilon that an attack certifies."""

import math

import numpy as np
import pytest

from fedsim.privacy.bounds import certified_epsilon

UPPER = np.arange(400) % 4 < 2


def test_a_perfect_attack_certifies_the_bound_of_clopper_and_pearson():
    """Without an error in 100 held-out trials of each kind, the true rate is at least `(error / 4)^(1/100)`."""
    statistic = np.where(UPPER, 1.0, 0.0)
    rate = (0.1 / 4) ** (1 / 100)
    assert certified_epsilon(statistic, UPPER, 0.2, 0.1) == pytest.approx(math.log((rate - 0.2) / (1 - rate)))


def test_an_attack_that_guesses_certifies_nothing():
    """The statistic does not depend on the data set."""
    assert certified_epsilon(np.random.default_rng(0).random(400), UPPER, 1e-5, 0.05) == 0
