"""Features that a file stores in float32."""

import numpy as np
import pytest

from fedsim.problems.build import build


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "of_data", "kept"),
    [
        ({}, {}, True),
        ({"dtype": "float64"}, {}, False),
        ({"partition": {"kind": "iid", "noise": 0.1}}, {}, False),
        ({}, {"normalise": "columns"}, False),
    ],
)
def test_features_are_only_widened_if_something_computes_with_them(tmp_path, keys, of_data, kept):
    """A network in float32 then needs no copy of the data, and all others get the numbers of a file in float64."""
    features = np.random.default_rng(0).normal(size=(20, 3)).astype(np.float32)
    problems = []
    for dtype in ("float32", "float64"):
        np.savez(tmp_path / dtype, X=features.astype(dtype), y=features[:, 0] > 0)
        data = {"kind": "npz", "file": f"{dtype}.npz", **of_data}
        problems.append(build({"kind": "module", "dtype": "float32", "data": data, **keys}, 2, 0, tmp_path))
    assert (problems[0].data.features.dtype == np.float32) == kept
    np.testing.assert_array_equal(problems[0].data.features, problems[1].data.features)
