"""Compiled gradients of perceptrons."""

import numpy as np
import torch

from fedsim.problems.networks.dense_rows import DenseRows


def test_tanh_in_single_precision_is_accurate_for_inputs_of_every_size():
    """The hidden unit is tanh(z), and the gradient of its weight for the label is exactly -tanh(z) / 2."""
    z = np.concatenate([[0], np.geomspace(1e-30, 1e30, 2001), -np.geomspace(1e-6, 30, 2001)]).astype(np.float32)
    rows = DenseRows([1, 1, 2], torch.nn.Tanh, torch.from_numpy(z)[:, None], torch.zeros(len(z), dtype=torch.int64))
    x = torch.tensor([1.0, 0, 0, 0, 0, 0]).repeat(len(z), 1)
    gradients, _ = rows(x, torch.arange(len(z))[:, None], torch.ones(len(z), 1))
    np.testing.assert_allclose(-2 * gradients[:, 2].double(), np.tanh(z.astype(np.float64)), rtol=2**-23)
