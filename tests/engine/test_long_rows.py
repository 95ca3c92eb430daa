"""Long rows are computed with fewer copies, which changes no number."""

import pytest
import torch

import fedsim
from fedsim.api import rows
from fedsim.engine.communication import answers, parts

DATA = {"kind": "synthetic_classification", "samples": 8, "dim": 4, "classes": 3}
UNEQUAL = {"kind": "dirichlet_sizes", "alpha": 2.0, "min_size": 2}
LOCAL = {"participants": 5, "local_steps": 3, "lr": 0.1, "batch": {"size": 2}}
SCENARIO = {
    "topology": {"kind": "server", "n": 9},
    "problem": {"kind": "module", "hidden": [3], "dtype": "float32", "data": DATA, "partition": UNEQUAL},
    "schedule": {"horizon": 3},
    "record": {"every": 3},
    "engine": {"block": 2},
}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["scaffold", "ditto"])
def test_long_rows_give_the_same_run_without_a_joined_message(method, monkeypatch, tmp_path):
    """The digest covers the state and the costs."""
    algorithm = {"kind": method, "gamma": 0.7, **LOCAL}
    expected = fedsim.run(SCENARIO, algorithm=algorithm, folder=tmp_path / "short")
    monkeypatch.setattr(rows, "PART", 1)
    monkeypatch.setattr(answers, "LONG_PART", 1)
    monkeypatch.delattr(parts, "_joined")
    assert fedsim.run(SCENARIO, algorithm=algorithm, folder=tmp_path / "long").digest == expected.digest


@pytest.mark.parametrize("needs_gradient", [False, True])
@pytest.mark.parametrize("dtypes", [(torch.float32,) * 2, (torch.float32, torch.float64), (torch.int64,) * 2])
def test_results_in_reusable_memory_are_those_of_torch(dtypes, needs_gradient):
    """They follow its broadcasting, its promotion of types and its autograd."""
    a = torch.arange(rows.PART)[None].to(dtypes[0])
    b = (3 + torch.arange(2 * rows.PART)).view(2, -1).to(dtypes[1])
    b.requires_grad_(needs_gradient and b.is_floating_point())
    pairs = [(rows.elementwise(torch.div, a, b), a / b), (rows.concatenated([a, b]), torch.cat([a, b]))]
    for actual, expected in pairs:
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)
        assert actual.requires_grad == expected.requires_grad
