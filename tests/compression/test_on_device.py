"""The compressors for accelerators give the packets of those for the CPU."""

import numpy as np
import pytest
import torch

from fedsim.compression.compressors import Identity, LowPrecision, RandomK, TopK


class Seeds:
    def integers(self, purpose, count, high):
        return torch.arange(3)[:, None]


@pytest.mark.parametrize(
    "compressor",
    [
        Identity(),
        LowPrecision(),
        RandomK(ratio=0.1, unbiased=True),
        TopK(ratio=0.002),
        TopK(ratio=0.3, scope="tensor", values="float16"),
        TopK(ratio=0.1, block=700),
    ],
    ids=repr,
)
def test_packets_equal_those_of_the_cpu(compressor):
    """Values, lengths and bytes agree, also with many equal magnitudes and an infinite one."""
    v = torch.randn(3, 3000, generator=torch.Generator().manual_seed(0)).mul(2).round()
    v[1, 17] = -torch.inf
    arguments = v, Seeds(), "purpose", (2000, 1000)
    here = compressor.compress(*arguments)
    there = compressor._on_device(*arguments)
    assert torch.equal(there.dense, here.dense)
    np.testing.assert_array_equal(there.lengths(), here.lengths())
    for row in range(3):
        assert there.encode(row) == here.encode(row)
        np.testing.assert_array_equal(there.decode(here.encode(row)), here.dense[row])
