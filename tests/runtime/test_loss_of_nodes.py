"""The loss on held-out records that stay on their nodes."""

import numpy as np
import pytest
import torch
from support.runs import prepared_run

from fedsim.runtime.observing.gauge import observer_of


def test_each_test_record_has_the_same_weight_however_large_its_node_is(tmp_path):
    rng = np.random.default_rng(0)
    tables = [rng.normal(node, 1, (size, 3)) for node, size in enumerate((4, 9, 30))]
    for node, table in enumerate(tables):
        for name, rows in (("train", table + 1), ("test", table)):
            np.savetxt(tmp_path / f"{name}{node}.csv", rows, delimiter=",", header="a,b,y", comments="")
    files = {"file": str(tmp_path / "train{node}.csv"), "test_file": str(tmp_path / "test{node}.csv")}
    scenario = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {
            "kind": "least_squares",
            "data": {"kind": "csv", "label": "y", "task": "regression", "bias": False, **files},
        },
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.01},
        "schedule": {"horizon": 1},
        "record": {"metrics": ["test_loss"]},
    }
    row = observer_of(prepared_run(scenario))(torch.tensor([[0.5, -2.0]], dtype=torch.float64).expand(3, -1))
    assert row["test_loss"] == pytest.approx(np.mean((np.vstack(tables) @ [0.5, -2, -1]) ** 2))
