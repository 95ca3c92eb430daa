"""Tries the clipping of a GPU with huge and infinite records, for `fedsim doctor --gpu`.

One pass has the records of many nodes. A record must still move the sum of its node by at most its sensitivity, and
leave the sums of all other nodes unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from fedsim.api.privacy import Clip
from fedsim.columns import Counts
from fedsim.engine.clipped_gradients import clipped_means
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.parallel.machine import torch_modes
from fedsim.problems.build import network_of
from fedsim.problems.network import Network
from fedsim.testing.device_cases import NODES, UNEQUAL

ROUNDING = 1e-4  # of the sums in float32, relative to the sensitivity
HOSTILE = (1e4, 1e12, 1e30, math.inf, math.nan)
# Each clip has the factor of the earlier point if it applies to differences of gradients.
CLIPS = (Clip(0.3), None), (Clip(0.03), 0.7), (Clip(0.03, True, 0.5), 0.7)


class GuardCase(NamedTuple):
    """A function that creates a network, and the shape of its records. Without a shape, they are four tokens."""

    model: Callable[[], nn.Module]
    shape: tuple[int, ...] = ()


class Cancelling(nn.Module):
    """A layer at two positions whose gradients nearly cancel, so that the formula for their norm loses its digits."""

    def __init__(self) -> None:
        super().__init__()
        self.twice = nn.Linear(32, 32, bias=False)
        self.last = nn.Linear(32, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores of three classes."""
        return self.last(self.twice(x[:, 0]) - self.twice(x[:, 1]))


def guard_differences(case: GuardCase, device: str) -> str:
    """Describe how a hostile record breaks the bound on this device, or how its sums differ from those of the CPU."""
    with torch_modes(device):
        on_cpu, on_device = _sums(case, "cpu"), _sums(case, device)
    if not np.abs(on_device[0] - on_cpu[0]).max() <= ROUNDING:
        return "its clipped sums differ from those of the CPU"
    moves = np.linalg.norm(on_device[1:] - on_device[0], axis=-1)  # `[values, clips, nodes]`
    if not moves[..., 1].max() <= 1 + ROUNDING:
        return f"one record moves the sum of its node by {moves[..., 1].max():.3g} sensitivities"
    if not (of_others := np.delete(moves, 1, axis=-1).max()) <= ROUNDING:
        return f"one record moves the sum of another node by {of_others:.3g} sensitivities"
    return ""


def _sums(case: GuardCase, device: str) -> np.ndarray:
    """Return the sums in sensitivities, `[tables, clips, nodes, dim]`. The first table has no hostile record."""
    torch.manual_seed(0)
    features = torch.randn(60, *case.shape) if case.shape else torch.randint(8, (60, 4))
    network = Network(case.model(), (features, torch.arange(60) % 3), partition=UNEQUAL)
    problem = network_of(network.problem(NODES, 0, Path(), "uniform"))
    assert problem is not None
    problem.use(device)
    inputs = problem._gradient_engine.feed.inputs
    assert inputs is not None
    x = problem.initial.repeat(NODES, 1)
    if not case.shape:
        x[:, 64:72] = 1e38  # the embedding of the token 8, which only the hostile record has
    weights = (np.arange(problem.records.max()) < problem.records[:, None]).astype(np.float64)

    place = int(problem.parts[1][0])  # The first record of a node also pads its pass.
    original = inputs[place].clone()
    sums = []
    for record in [original, *([original + value for value in HOSTILE] if case.shape else [original * 0 + 8])]:
        inputs[place] = record
        oracle = BlockOracle(problem, np.arange(NODES), Streams(0), Counts())
        for clip, factor in CLIPS:
            of_nodes = clipped_means(oracle, x, clip, factor * x if factor else None, weights, None)
            sums.append(of_nodes.double().numpy() / (2 * clip.radius))
    return np.reshape(sums, (-1, len(CLIPS), NODES, problem.dim))


GUARD_CASES = {
    "guard-dense": GuardCase(lambda: nn.Sequential(nn.Linear(8, 16), nn.Softplus(), nn.Linear(16, 3)), (8,)),
    "guard-convolution": GuardCase(
        lambda: nn.Sequential(nn.Conv2d(1, 16, 4, 2), nn.ReLU(), nn.Conv2d(16, 32, 4), nn.Flatten(), nn.Linear(128, 3)),
        (1, 12, 12),
    ),
    "guard-cancelling": GuardCase(Cancelling, (2, 32)),
    "guard-tokens": GuardCase(
        lambda: nn.Sequential(nn.Embedding(9, 8), nn.Flatten(), nn.Linear(32, 16), nn.Linear(16, 3))
    ),
}
