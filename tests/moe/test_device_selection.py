"""The selection of experts for accelerators."""

import numpy as np
import pytest
import torch

from fedsim.moe.on_device import by_sorting
from fedsim.moe.selection import select


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "limited", "multiply"), [(1, 1, False), (4, 2, True), (12, 5, False)])
def test_sorting_selects_the_experts_of_the_cpu(groups, limited, multiply):
    """Experts and their order agree, also if many scores are equal."""
    generator = np.random.default_rng(0)
    scores = generator.integers(5, size=(200, 12)).astype(np.float32)
    bias = generator.integers(3, size=12) / 2
    experts = by_sorting(torch.from_numpy(scores), torch.from_numpy(bias), 3, groups, limited, multiply)
    np.testing.assert_array_equal(experts, select(scores, bias, 3, groups, limited, multiply).experts)
