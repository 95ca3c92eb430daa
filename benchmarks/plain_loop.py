"""The plain loop with a custom step, and a torch script that does the same, in turn.

`python -m benchmarks.plain_loop` prints CPU milliseconds of a local step of FedAvg on 16 records, with its share of the
averaging. The script has one module, `torch.optim.SGD`, and batches that it takes from tensors.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F

import fedsim
from benchmarks.in_turn import fastest
from fedsim.parallel.machine import prepare

CLIENTS, RECORDS, BATCH, STEPS, RATE = 5, 64, 16, 10, 0.01


class Encoder(nn.Module):
    """Two layers of a transformer of width 32."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(100, 32)
        self.places = nn.Parameter(torch.zeros(16, 32))
        self.body = nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 2, 64, batch_first=True), 2)
        self.head = nn.Linear(32, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Return the scores of sequences of 16 tokens."""
        return self.head(self.body(self.tokens(x) + self.places).mean(1))


def cnn() -> nn.Module:
    """Return two convolutions for images of 28 x 28 pixels."""
    first = nn.Conv2d(1, 8, 5), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*first, nn.Conv2d(8, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(256, 10))


def step(model: nn.Module, batch: Any) -> torch.Tensor:
    """Return the loss of a batch."""
    return F.cross_entropy(model(batch[0]), batch[1])


def script(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> Callable[[], None]:
    """Return a function that computes one round."""
    server = deepcopy(model.state_dict())
    optimiser = torch.optim.SGD(model.parameters(), RATE)

    def one_round() -> None:
        total = {name: torch.zeros_like(tensor) for name, tensor in server.items()}
        for client in range(CLIENTS):
            model.load_state_dict(server)
            for batch in client * RECORDS + torch.randint(RECORDS, (STEPS, BATCH)):
                optimiser.zero_grad()
                step(model, (x[batch], y[batch])).backward()
                optimiser.step()
            for name, tensor in model.state_dict().items():
                total[name].add_(tensor, alpha=1 / CLIENTS)
        server.update(total)

    return one_round


def main() -> None:
    """Print the table."""
    prepare()
    torch.manual_seed(0)
    count = CLIENTS * RECORDS
    y = torch.arange(count) % 10
    models = {
        "MLP": (nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)), torch.randn(count, 64)),
        "CNN": (cnn(), torch.randn(count, 1, 28, 28)),
        "transformer": (Encoder(), torch.randint(100, (count, 16))),
    }
    optimiser = {"kind": "sgd", "step": RATE}
    algorithm = {"kind": "fedavg", "local_steps": STEPS, "batch": {"size": BATCH}, "optimiser": optimiser}
    for name, (model, x) in models.items():
        for form, function in (("step", step), ("shortcuts", None)):
            problem = fedsim.Network(model, (x, y), step=function)
            sections = {"topology": {"kind": "server", "n": CLIENTS}, "problem": problem, "algorithm": algorithm}
            times = fastest([script(deepcopy(model), x, y)], 3, **sections)
            own, other = (time / (CLIENTS * STEPS) for time in times)
            print(f"{name}, {form}: {own:.3f} ms, script {other:.3f} ms, ratio {own / other:.2f}")


if __name__ == "__main__":
    main()
