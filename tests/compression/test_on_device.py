"""The compressors for accelerators give the packets of those for the CPU."""

from pathlib import Path

import numpy as np
import pytest
import torch
from support.kinds import assert_covered

from fedsim.components import registry
from fedsim.compression.compressors import (
    QSGD,
    Compressor,
    Identity,
    LowPrecision,
    Natural,
    RandomK,
    Sign,
    TopK,
    Uniform,
)


class Seeds:
    def integers(self, purpose, count, high):
        return torch.arange(3)[:, None]

    def uniform(self, purpose, count, dtype):
        return torch.rand(3, count, dtype=dtype, generator=torch.Generator().manual_seed(1))


COMPRESSORS = [
    Identity(),
    LowPrecision(),
    RandomK(ratio=0.1, unbiased=True),
    TopK(ratio=0.002),
    TopK(ratio=0.3, scope="tensor", values="float16"),
    TopK(ratio=0.1, block=700),
    TopK(ratio=0.1, block=700, values="int4"),
    QSGD(levels=8),
    QSGD(block=300, scope="tensor", scaled=True),
    Uniform(levels=3, scope="tensor"),
    Uniform(rounding="nearest", block=700),
    Natural(),
    Sign(),
    Sign(scope="tensor"),
]


def test_every_compressor_for_accelerators_has_a_case():
    """The others compress on the CPU."""
    classes = [registry.find("compressor", kind, Path()) for kind in registry.kinds("compressor")]
    on_cpu = [cls for cls in classes if cls._on_device is Compressor._on_device]
    place = "COMPRESSORS in tests/compression/test_on_device.py"
    assert_covered("compressor", [each.kind for each in (*COMPRESSORS, *on_cpu)], place)


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=repr)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_packets_equal_those_of_the_cpu(compressor, dtype):
    """Values, lengths and bytes agree, also with equal, infinite and tiny magnitudes, and a block of zeros."""
    v = torch.randn(3, 3000, generator=torch.Generator().manual_seed(0)).mul(2).to(dtype)
    v[:2].round_()
    v[0, 2000:] = 0
    v[2, :100] *= 1e-38
    v[1, 17] = -torch.inf
    arguments = v, Seeds(), "purpose", (2000, 1000)
    here = compressor.compress(*arguments)
    there = compressor._on_device(*arguments)
    torch.testing.assert_close(there.dense, here.dense, rtol=0, atol=0, equal_nan=True)
    np.testing.assert_array_equal(there.lengths(), here.lengths())
    for row in range(3):
        assert there.encode(row) == here.encode(row)
        np.testing.assert_array_equal(there.decode(here.encode(row)), here.dense[row])
