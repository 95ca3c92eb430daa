"""The compiled selection of experts, against sorting."""

import numpy as np
import pytest

from fedsim.moe.selection import select


@pytest.mark.parametrize("n_experts", [2, 3, 4, 7, 13, 32])
def test_selection_equals_a_stable_sort_for_any_number_of_experts(n_experts):
    """Ranks are counted four experts at a time. Every second token has ties, which the first expert wins."""
    rng, k = np.random.default_rng(n_experts), (n_experts + 1) // 2
    scores = rng.random((40, n_experts))
    scores[::2] = scores[::2].round(1)
    expected = np.argsort(-scores, axis=1, kind="stable")[:, :k]
    assert np.array_equal(select(scores, np.zeros(n_experts), k).experts, expected)
