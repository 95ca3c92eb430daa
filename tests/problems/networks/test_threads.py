"""A run in a single process computes rows and metrics of a network in several threads, with the same bits."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.problems.networks import row_gradients

CALLS: list[int] = []
FEDAVG = {"kind": "fedavg", "local_steps": 2, "batch": {"size": 4}, "optimiser": {"kind": "sgd", "step": 0.1}}
DSGD = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 4}}


class Plain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Dropout(0.3))
        self.head, self.calls = nn.Linear(48, 3), 0

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(torch.relu(self.features(images)).view(len(images), -1))


class Counting(Plain):
    def forward(self, images: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return Plain.forward(self, images)


class Logging(Plain):
    def forward(self, images: torch.Tensor) -> torch.Tensor:
        CALLS.append(len(images))
        return Plain.forward(self, images)


class Recomputing(Plain):
    def forward(self, images: torch.Tensor) -> Any:
        return checkpoint(Plain.forward, self, images, use_reentrant=False)


class AlwaysRandom(Plain):
    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return Plain.forward(self, nn.functional.dropout(images, 0.2))


class NoisyGradient(Plain):
    def forward(self, images: torch.Tensor) -> torch.Tensor:
        scores = Plain.forward(self, images)
        if scores.requires_grad:
            scores.register_hook(lambda slope: slope + torch.randn_like(slope))
        return scores


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[Any, bool]]:
    """A function that returns digest and metrics of a run, and whether it used several threads."""
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.delenv("FEDSIM_THREADS", raising=False)
    monkeypatch.setattr(row_gradients, "THREAD_BYTES", 0)
    monkeypatch.setattr(row_gradients, "CHUNK_BYTES", 1 << 16)
    pools = Mock(wraps=row_gradients.pool_of)
    monkeypatch.setattr(row_gradients, "pool_of", pools)

    def run(model: type[nn.Module], method: dict[str, Any], **variables: str) -> tuple[Any, bool]:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        torch.manual_seed(0)
        pools.reset_mock()
        images, labels = torch.randn(125, 1, 6, 6), torch.randint(3, (125,))
        result = fedsim.run(
            topology={"kind": "server" if method is FEDAVG else "ring", "n": 5},
            problem=fedsim.Network(model(), (images[:85], labels[:85]), test=(images[85:], labels[85:])),
            algorithm=method,
            schedule={"horizon": 2},
            record={"every": 2},
            folder=tmp_path / str(len(list(tmp_path.iterdir()))),
        )
        assert isinstance(result, fedsim.Result)
        metrics = result.metrics[["loss", "accuracy", "test_loss", "test_accuracy"]]
        return (result.digest, metrics.to_numpy().tolist()), pools.called

    return run


@pytest.mark.slow
@pytest.mark.parametrize("method", [FEDAVG, DSGD], ids=["fedavg", "dsgd"])
def test_threads_keep_all_bits(run: Any, method: dict[str, Any]) -> None:
    """With dropout and batch norm, digest and metrics are the same for one and for three threads."""
    expected, used = run(Plain, method, FEDSIM_CORES="1")
    assert not used
    assert run(Plain, method, FEDSIM_CORES="3") == (expected, True)


@pytest.mark.slow
@pytest.mark.parametrize("model", [Counting, Logging, Recomputing, AlwaysRandom, NoisyGradient])
def test_side_effects_stay_in_one_thread(run: Any, model: type[nn.Module]) -> None:
    """A model that stores values, or uses random numbers outside of a training pass, is computed by one thread."""
    CALLS.clear()
    expected, calls = run(model, FEDAVG, FEDSIM_CORES="1"), list(CALLS)
    CALLS.clear()
    assert run(model, FEDAVG, FEDSIM_CORES="2") == expected
    assert calls == CALLS


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["OMP_NUM_THREADS", "FEDSIM_THREADS"])
def test_limits_of_threads_hold(run: Any, limit: str) -> None:
    """A run starts no threads if a variable of the environment limits them to one."""
    assert not run(Plain, FEDAVG, FEDSIM_CORES="2", **{limit: "1"})[1]
