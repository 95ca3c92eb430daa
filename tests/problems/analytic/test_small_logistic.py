"""The compiled solver of small local problems."""

import numpy as np
import pytest
from scipy.special import expit

from fedsim.problems.analytic.small_logistic import small_minimiser


@pytest.mark.slow
@pytest.mark.parametrize("scale", [0.01, 10.0, 1e30])
@pytest.mark.parametrize("shape", [(40, 7), (3, 9)])
def test_the_gradient_vanishes_at_the_result(shape, scale):
    """This holds with a tiny ridge, and for the huge numbers of a diverging method. NaN is passed on."""
    random = np.random.default_rng(0)
    a, signs = random.normal(size=shape), random.choice([-1.0, 1.0], shape[0])
    ridge, linear = 10 ** random.uniform(-5, 0, shape[1]), scale * random.normal(size=shape[1])
    x = small_minimiser(a, signs, 0.3, ridge, linear)
    gradient = ridge * x - linear - 0.3 * a.T @ (signs * expit(-signs * (a @ x)))
    assert np.abs(gradient).max() < 1e-10 * scale
    assert np.isnan(small_minimiser(a, signs, 0.3, ridge, np.nan * linear)).all()
