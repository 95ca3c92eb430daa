"""Arrays as starts, capital booleans, and sizes that no machine can hold."""

import numpy as np
import pytest
import torch

import fedsim
from fedsim.components.parse import read_value

RUN = {
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "dgd", "eta": 0.1},
    "schedule": {"horizon": 2},
}
ROWS = np.arange(6.0).reshape(3, 2)


@pytest.mark.parametrize("form", [np.asarray, torch.tensor, np.ndarray.tolist, lambda x: {"kind": "given", "value": x}])
@pytest.mark.parametrize("point", [ROWS[1], ROWS], ids=["common", "for each node"])
def test_an_array_is_the_start_that_its_file_gives(tmp_path, form, point):
    """The saved scenario repeats the run."""
    np.save(tmp_path / "x.npy", point)
    of_file = fedsim.run(RUN, start={"kind": "given", "value": str(tmp_path / "x.npy")})
    result = fedsim.run(RUN, start=form(point))
    assert result.digest == of_file.digest == fedsim.run(result.folder / "scenario.yaml").digest
    assert result.digest != fedsim.run(RUN).digest


@pytest.mark.parametrize(
    ("start", "message"), [(ROWS.T, r"got the shape \(2, 3\)"), ([[1], [1, 2]], "different lengths")]
)
def test_a_start_of_another_shape_is_refused(start, message):
    """The error names the key."""
    with pytest.raises(fedsim.InputError, match=f"start.value: .*{message}"):
        fedsim.run(RUN, start=start)


def test_capital_booleans_are_booleans():
    """Other words of YAML 1.1 stay words."""
    assert read_value("[TRUE, FALSE, NO]") == [True, False, "NO"]


@pytest.mark.parametrize(
    ("key", "problem", "method"),
    [
        ("mixing.chebyshev", "quadratic", "nids"),
        ("problem.tokens", "router_scores", "router_replay"),
        ("problem.layers", "router_scores", "router_replay"),
        ("problem.moe_num_experts", "router_scores", "router_replay"),
        ("problem.moe_num_experts", "byte_language", "moe_training"),
    ],
)
def test_a_huge_size_is_refused_by_its_key(key, problem, method):
    """Nothing of this size is allocated first."""
    topology = {"kind": "ring" if method == "nids" else "server", "n": 4}
    sections = {"topology": topology, "problem": {"kind": problem}, "algorithm": {"kind": method}}
    with pytest.raises(fedsim.InputError, match=f"{key}: "):
        fedsim.run(RUN | sections, overrides={key: 10**11})
