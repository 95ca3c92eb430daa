"""The baselines of `paper_sizes.py` for networks: `python plain_networks.py SCENARIO.json`.

They share no code with fedsim. Their time includes their imports, so they import only what they use.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np
import torch


class Clients:
    """The records of a scenario's clients, and a network whose parameters are one vector."""

    def __init__(self, scenario: dict[str, Any]) -> None:
        arrays = np.load(scenario["problem"]["data"]["file"])
        self.inputs = torch.from_numpy(arrays["X"])
        self.labels = torch.from_numpy(arrays["y"])
        self.ends = np.append(0, np.bincount(arrays["client"]).cumsum())
        (hidden,) = scenario["problem"]["hidden"]
        self.model = torch.nn.Sequential(torch.nn.Linear(100, hidden), torch.nn.Tanh(), torch.nn.Linear(hidden, 10))
        self.start = torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()
        self.generator = np.random.default_rng(0)

    def loss(self, x: torch.Tensor, records: Any) -> torch.Tensor:
        """Return the mean loss of some records."""
        torch.nn.utils.vector_to_parameters(x, self.model.parameters())
        return torch.nn.functional.cross_entropy(self.model(self.inputs[records]), self.labels[records])

    def gradient(self, x: torch.Tensor, client: int) -> torch.Tensor:
        """Return the gradient of a batch."""
        batch = self.generator.integers(self.ends[client], self.ends[client + 1], 10)
        parts = torch.autograd.grad(self.loss(x, batch), [*self.model.parameters()])
        return torch.cat([part.ravel() for part in parts])

    @torch.no_grad()
    def observe(self, x: torch.Tensor) -> None:
        """Print the loss and the accuracy of all records."""
        torch.nn.utils.vector_to_parameters(x, self.model.parameters())
        loss = hits = 0.0
        for inputs, labels in zip(self.inputs.split(512), self.labels.split(512), strict=True):
            outputs = self.model(inputs)
            loss += float(torch.nn.functional.cross_entropy(outputs, labels, reduction="sum"))
            hits += float((outputs.argmax(1) == labels).sum())
        print(loss / len(self.labels), hits / len(self.labels))


def consensus(models: Collection[torch.Tensor], other: torch.Tensor, n: int) -> float:
    """Return the mean squared distance of n models from their mean. Those that are not listed equal `other`."""
    mean = sum(models, (n - len(models)) * other) / n
    return float(sum((torch.dist(x, mean) ** 2 for x in models), (n - len(models)) * torch.dist(other, mean) ** 2)) / n


def with_server(scenario: dict[str, Any]) -> None:
    """Run FedAvg, SCAFFOLD or Ditto, with metrics at the start and every `record.every` rounds."""
    clients = Clients(scenario)
    kind = scenario["algorithm"]["kind"]
    step = scenario["algorithm"]["lr"]
    n = scenario["topology"]["n"]
    server = clients.start
    control = torch.zeros_like(server)
    kept: dict[int, torch.Tensor] = {}
    clients.observe(server)
    for k in range(1, scenario["schedule"]["horizon"] + 1):
        total = torch.zeros_like(server)
        next_control = control.clone()
        for client in clients.generator.choice(n, 50, replace=False).tolist():
            x = server.clone()
            correction = control - kept.get(client, 0) if kind == "scaffold" else 0
            for _ in range(2):
                x -= step * (clients.gradient(x, client) + correction)
            total += x
            if kind == "scaffold":
                new = (server - x) / (2 * step) - correction
                next_control += (new - kept.get(client, 0)) / n
                kept[client] = new
            for _ in range(2 * (kind == "ditto")):
                own = kept.get(client, clients.start)
                kept[client] = own - step * (clients.gradient(own, client) + 0.1 * (own - server))
        server = total / 50
        control = next_control
        if k % scenario["record"]["every"] == 0:
            clients.observe(server)
            if kind == "ditto":
                print(consensus(kept.values(), clients.start, n))


def on_ring(scenario: dict[str, Any]) -> None:
    """Run D-SGD, gradient tracking or CHOCO-SGD, with metrics at the start and every `record.every` rounds."""
    clients = Clients(scenario)
    method = scenario["algorithm"]
    x = clients.start.repeat(scenario["topology"]["n"], 1)

    def mixed(v: torch.Tensor) -> torch.Tensor:
        return v.roll(1, 0).add_(v.roll(-1, 0)).add_(v).div_(3)

    memory = last = torch.zeros_like(x) if method["kind"] != "decentralized_sgd" else x[:0]
    clients.observe(x.mean(0))
    for k in range(1, scenario["schedule"]["horizon"] + 1):
        if method["kind"] == "gradient_tracking":
            new = torch.stack([clients.gradient(row, node) for node, row in enumerate(x)])
            memory = mixed(memory + new - last)
            last = new
            x = mixed(x.sub_(memory, alpha=method["eta"]))
        else:
            for node, row in enumerate(x):
                row.sub_(clients.gradient(row, node), alpha=method["eta"])
                if method["kind"] == "choco_sgd":
                    change = row - memory[node]
                    places = change.abs().topk(len(change) // 100, sorted=False).indices
                    memory[node, places] += change[places]
            if method["kind"] == "choco_sgd":
                x.add_(mixed(memory).sub_(memory), alpha=method["gamma"])
            else:
                x = mixed(x)
        if k % scenario["record"]["every"] == 0:
            clients.observe(x.mean(0))
            print(consensus(x, clients.start, len(x)))


if __name__ == "__main__":
    given = json.loads(Path(sys.argv[1]).read_text())
    if given["topology"]["kind"] == "server":
        with_server(given)
    else:
        on_ring(given)
