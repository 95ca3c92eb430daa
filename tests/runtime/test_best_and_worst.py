"""The best model of a run, and the worst clients of an observation."""

import numpy as np
import pytest
import torch
from support.runs import final_result, interrupted_run

import fedsim


def test_a_resumed_run_remembers_its_best_value(tmp_path):
    """The step size is too large, so the start stays the best model."""
    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "algorithm": {"kind": "decentralized_sgd", "eta": 3.0},
        "schedule": {"horizon": 5},
        "checkpoint": {"every": 1},
        "keep": {"best": "loss"},
    }
    interrupted_run(scenario, folder=tmp_path, at=3)
    result = final_result(fedsim.resume, tmp_path)
    assert result.column("loss").argmin() == 0
    np.testing.assert_array_equal(result.model("best"), np.zeros(3))


def test_the_worst_tenth_has_the_highest_losses_and_the_lowest_accuracies(tmp_path):
    """Of twelve clients, these are two."""
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2).double()
    clients, tests = ([(torch.randn(9, 3).double(), torch.randint(2, (9,))) for _ in range(12)] for _ in range(2))
    result = fedsim.run(
        topology={"kind": "server", "n": 12},
        problem=fedsim.Network(model, clients=[{"train": a, "test": b} for a, b in zip(clients, tests, strict=True)]),
        algorithm={"kind": "fedavg", "lr": 0.1},
        schedule={"horizon": 1},
        record={"metrics": ["own_test_loss.worst", "own_test_accuracy.worst"]},
        folder=tmp_path,
    )
    with torch.no_grad():
        losses = sorted(float(torch.nn.functional.cross_entropy(model(x), y)) for x, y in tests)
        accuracies = sorted(float((model(x).argmax(1) == y).double().mean()) for x, y in tests)
    assert result.column("own_test_loss.worst")[0] == pytest.approx(np.mean(losses[-2:]))
    assert result.column("own_test_accuracy.worst")[0] == pytest.approx(np.mean(accuracies[:2]))
