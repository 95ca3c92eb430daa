"""The step of the prox that follows Adam."""

import numpy as np
import pytest
import torch

from fedsim.algorithms.optimisers import Adam


@pytest.mark.parametrize(("k", "warmed_up"), [(0, 0.06), (2, 0.18), (9, 0.3)])
def test_the_steps_of_the_coordinates_follow_the_warm_up(k, warmed_up):
    """They are the warmed-up step, divided by Adam's denominator."""
    squares = np.array([0.04, 2.5])
    moments = torch.tensor(np.array([[[0.7, -0.2], squares]]))
    steps = Adam(beta2=0.9, epsilon=0.1, warm_up_steps=5).steps_of_coordinates(moments, k, 0.3)
    assert steps[0].numpy() == pytest.approx(warmed_up / (np.sqrt(squares / (1 - 0.9 ** (k + 1))) + 0.1))
