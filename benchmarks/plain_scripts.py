"""The baselines of `paper_sizes.py`: `python plain_scripts.py SCENARIO.json`. They share no code with fedsim."""

from __future__ import annotations

import json
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import optimize, special
from sklearn.datasets import load_svmlight_file


def convex(scenario: dict[str, Any]) -> None:
    """Train a linear model, with the distance to the optimum, the consensus and the loss after every round."""
    problem = scenario["problem"]
    method = scenario["algorithm"]
    n = scenario["topology"]["n"]
    file = problem["data"]["file"]
    a, y = load_svmlight_file(file) if file.endswith(".svm") else np.load(file).values()
    is_ridge = problem["kind"] == "ridge"
    parts = [(a[begin:end], y[begin:end]) for begin, end in pairwise(np.linspace(0, len(y), n + 1).astype(int))]

    def loss(x: np.ndarray) -> float:
        terms = (a @ x - y) ** 2 if is_ridge else np.logaddexp(0, -y * (a @ x))
        return terms.mean() + problem["l2"] / 2 * x @ x

    def gradient(x: np.ndarray, a: Any = a, y: Any = y) -> np.ndarray:
        slopes = 2 * (a @ x - y) if is_ridge else -y * special.expit(-y * (a @ x))
        return a.T @ slopes / len(y) + problem["l2"] * x

    def gradients(x: np.ndarray) -> np.ndarray:
        return np.stack([gradient(row, *part) for row, part in zip(x, parts, strict=True)])

    def top(v: np.ndarray) -> np.ndarray:
        places = np.argpartition(-np.abs(v), v.shape[1] // 100)[:, : v.shape[1] // 100]
        kept = np.zeros_like(v)
        np.put_along_axis(kept, places, np.take_along_axis(v, places, 1), 1)
        return kept

    x = np.zeros((n, a.shape[1]))
    optimum = optimize.minimize(loss, x[0], jac=gradient, method="L-BFGS-B", options={"ftol": 0, "gtol": 1e-12}).x
    ring = (np.eye(n) + np.roll(np.eye(n), 1, 0) + np.roll(np.eye(n), -1, 0)) / 3
    last = memory = np.zeros_like(x) if method["kind"] == "choco_sgd" else gradients(x)
    for _ in range(scenario["schedule"]["horizon"]):
        if method["kind"] == "gradient_tracking":
            x = ring @ (x - method["eta"] * memory)
            new = gradients(x)
            memory = ring @ (memory + new - last)
            last = new
        elif method["kind"] == "choco_sgd":
            x = x - method["eta"] * gradients(x)
            memory += top(x - memory)
            x += method["gamma"] * (ring @ memory - memory)
        else:
            x = np.broadcast_to(x[0] - method["eta"] * memory.mean(0), x.shape)
            memory = memory + top(gradients(x) - memory)
        mean = x.mean(0)
        print(((x - optimum) ** 2).sum() / n, ((x - mean) ** 2).sum() / n, loss(mean))


class Clients:
    """The records of a scenario's clients, and a network whose parameters are one vector."""

    def __init__(self, scenario: dict[str, Any]) -> None:
        arrays = np.load(scenario["problem"]["data"]["file"])
        self.inputs = torch.tensor(arrays["X"])
        self.labels = torch.tensor(arrays["y"])
        self.ends = np.append(0, np.bincount(arrays["client"]).cumsum())
        self.model = torch.nn.Sequential(torch.nn.Linear(100, 9000), torch.nn.ReLU(), torch.nn.Linear(9000, 10))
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
        """Print the loss of all records."""
        print(sum(self.loss(x, batch) * len(batch) for batch in torch.arange(len(self.labels)).split(512)))


def with_server(scenario: dict[str, Any]) -> None:
    """Run FedAvg, SCAFFOLD or Ditto, with metrics at the start and at the end."""
    clients = Clients(scenario)
    kind = scenario["algorithm"]["kind"]
    step = scenario["algorithm"]["lr"]
    n = scenario["topology"]["n"]
    server = clients.start
    control = torch.zeros_like(server)
    kept: dict[int, torch.Tensor] = {}
    clients.observe(server)
    for _ in range(scenario["schedule"]["horizon"]):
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
                own = kept.get(client, server)
                kept[client] = own - step * (clients.gradient(own, client) + 0.1 * (own - server))
        server = total / 50
        control = next_control
    clients.observe(server)


def on_ring(scenario: dict[str, Any]) -> None:
    """Run D-SGD, gradient tracking or CHOCO-SGD, with metrics at the start and at the end."""
    clients = Clients(scenario)
    method = scenario["algorithm"]
    x = clients.start.repeat(scenario["topology"]["n"], 1)

    def mixed(v: torch.Tensor) -> torch.Tensor:
        return v.roll(1, 0).add_(v.roll(-1, 0)).add_(v).div_(3)

    memory = last = torch.zeros_like(x) if method["kind"] != "decentralized_sgd" else x[:0]
    clients.observe(x.mean(0))
    for _ in range(scenario["schedule"]["horizon"]):
        if method["kind"] == "gradient_tracking":
            new = torch.stack([clients.gradient(row, node) for node, row in enumerate(x)])
            memory = mixed(memory + new - last)
            last = new
            x = mixed(x.sub_(memory, alpha=method["eta"]))
            continue
        for node, row in enumerate(x):
            row.sub_(clients.gradient(row, node), alpha=method["eta"])
            if method["kind"] == "choco_sgd":
                change = row - memory[node]
                places = change.abs().topk(len(change) // 100, sorted=False).indices
                memory[node, places] += change[places]
        x = x.add_(mixed(memory).sub_(memory), alpha=method["gamma"]) if method["kind"] == "choco_sgd" else mixed(x)
    clients.observe(x.mean(0))
    print(x.var(0).sum())


if __name__ == "__main__" and sys.argv[1:]:
    given = json.loads(Path(sys.argv[1]).read_text())
    if given["problem"]["kind"] != "module":
        convex(given)
    elif given["topology"]["kind"] == "server":
        with_server(given)
    else:
        on_ring(given)
