"""The values from which the searches of built-in methods start."""

from pathlib import Path

import pytest

from fedsim.algorithms.spaces import space_of
from fedsim.api.search import Scales
from fedsim.components.registry import find


@pytest.mark.parametrize(
    ("kind", "key", "start"),
    [
        ("extra", "eta", 1 / 50),
        ("fedprox", "gamma", 0.5),
        ("feddyn", "alpha", 10),
        ("admm", "penalty", 2.5),
        ("fednest", "beta", 1 / 50),
        ("pfedme", "inner_step", 1 / 200),
    ],
)
def test_a_search_starts_at_the_scale_of_the_problem(kind, key, start):
    """Steps follow 1/L, a proximal term L/100, and penalties the geometric mean of L and mu."""
    scales = Scales(L=50.0, mu=2.0, laplacian=(2.0, 8.0))
    assert space_of(find("algorithm", kind, Path()), scales)[key].start == pytest.approx(start)
