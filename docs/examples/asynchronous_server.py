"""The server is asynchronous.

A `ServerAlgorithm` has no rounds. Clients `train` from the newest model, and the server `receive`s each result when
it arrives. The speeds come from the section `cluster` (docs/guide/simulated-time.md). The state is a dataclass of
tensors and numbers, with the model `x` and its `version`. This server keeps the last change of every client.

`local_steps` and `concurrency`, the number of clients that work at a time, are required. With a parameter `batch:
Sampling`, gradients use minibatches. Every message is a whole model.
"""

from dataclasses import dataclass

import torch

from fedsim import ServerAlgorithm
from trial import last_row


@dataclass
class State:
    x: torch.Tensor
    version: int
    changes: torch.Tensor


@dataclass(frozen=True)
class Remembering(ServerAlgorithm):
    n: int
    local_steps: int = 2
    concurrency: int | None = None

    def start(self, x):
        return State(x, 0, x.new_zeros(self.n, x.shape[1]))

    def train(self, x, gradient):
        for t in range(self.local_steps):
            x = x - 0.02 * gradient(x, t)
        return x

    def receive(self, s, given, made, staleness, weight, client):
        changes = s.changes.clone()
        changes[client] = weight * (made - given)[0]
        return State(s.x + changes.mean(dim=0), s.version + 1, changes)


cluster = {"compute": {"gradient_seconds": 0.1, "speed": [1, 1, 1, 1, 0.5, 0.5]}, "links": {"upload": 100}}
row = last_row(Remembering(n=6), rounds=100, cluster=cluster)
assert row.distance < 1e-3
assert row.bytes_up == row.gradients / 2 * 32
