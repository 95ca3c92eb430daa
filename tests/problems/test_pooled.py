"""The problem of a single node that has the records of all nodes."""

import numpy as np
import pytest
import torch

from fedsim.api.problem import Minibatch
from fedsim.data.table import Data
from fedsim.problems.analytic.least_squares import LeastSquares
from fedsim.problems.pooled import Pooled


@pytest.mark.parametrize(("batch", "factor"), [([0, 5], 1), ([0, 1], 0)])
def test_records_of_a_node_without_weight_add_nothing_to_a_minibatch(batch, factor):
    """The records of the other node count twice, so that the gradient stays unbiased."""
    generator = np.random.default_rng(0)
    a = generator.normal(size=(8, 2))
    b = generator.normal(size=8)
    x = np.array([0.7, -1.2])
    problem = LeastSquares(Data(a, b, {}, "toy", "regression"), [np.arange(4), np.arange(4, 8)], 0.1, [0.0, 1.0])
    minibatch = Minibatch(np.array([batch]), np.full((1, 2), 0.5))
    gradient = Pooled(problem).gradient(torch.from_numpy(x)[None], np.array([0]), minibatch)
    np.testing.assert_allclose(gradient[0], factor * (2 * (a[5] @ x - b[5]) * a[5] + 0.1 * x))
