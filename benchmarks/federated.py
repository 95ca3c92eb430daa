"""Rounds of federated averaging: `fedsim.run`, a loop with torch.optim, and pfl-research.

`python -m benchmarks.federated [JOBS] [--pfl PYTHON]` prints CPU milliseconds of a round. In a round, 50 clients go
once through their 60 records in batches of 10, with one thread, in float32. PYTHON is an interpreter that imports pfl
(0.6). The job `gru` has 20 clients with 40 sequences each.

`python -m benchmarks.federated --memory` prints by how much a run with 100,000 clients raises the peak of memory.

`python -m benchmarks.federated cifar10 [--device cuda] [--clients 1000] [--rounds 20]` runs pfl's own CIFAR-10
benchmark (`scenarios/pfl-cifar10.yaml`) on random images of that size, on one device.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import fedsim
from fedsim.algorithms.fedavg import FedAvg
from fedsim.algorithms.optimisers import SGD
from fedsim.api.algorithm import Sampling
from fedsim.data.table import Data
from fedsim.parallel.machine import prepare
from fedsim.problems.models.lenet5 import LeNet5
from fedsim.problems.models.mlp import mlp
from fedsim.problems.models.simple_cnn import SimpleCNN
from fedsim.problems.networks.module import ModuleProblem
from fedsim.results.result import load_run
from fedsim.topology.topology import Topology

PFL = Path(__file__).with_name("pfl_rounds.py")
TEST = 10_000  # number of records for the loss
WARM_UP = 2  # rounds that are not counted
Spent = tuple[float, float]  # milliseconds of a round, and the final loss


@dataclass(frozen=True)
class Job:
    """The training settings that all compared programs share."""

    model: Callable[[], nn.Module]
    shape: tuple[int, ...] = (784,)
    clients: int = 1_000
    cohort: int = 50
    own: int = 60  # number of records of a client
    step: float = 0.05
    rounds: int = 20
    device: str = "cpu"
    batch: int = 10

    def records(self) -> Data:
        """Return random images. Each class has a different mean."""
        rng, count = np.random.default_rng(0), 60_000 if self.own == 60 else self.clients * self.own
        labels = rng.integers(10, size=count)
        images: Any = rng.standard_normal((count, *self.shape), np.float32)
        images += rng.standard_normal((10, *self.shape), np.float32)[labels]
        return Data(images, labels, {}, "random", "multiclass", tuple("0123456789"))

    def parts(self, count: int) -> list[np.ndarray]:
        """Return the records of each client, which may share some."""
        rng = np.random.default_rng(1)
        return [rng.integers(count, size=self.own) for _ in range(self.clients)]

    def clock(self) -> float:
        """Return CPU seconds, or elapsed seconds if a GPU computes."""
        if self.device == "cpu":
            return time.process_time()
        torch.cuda.synchronize()
        return time.perf_counter()


def lenet5() -> nn.Module:
    """Return LeNet5 as a sequence of layers of torch, because the environment of pfl has no fedsim."""
    m, pool = LeNet5(784, 10), nn.MaxPool2d(2)
    first = nn.Unflatten(1, (1, 28, 28)), m.conv1, nn.ReLU(), pool, m.conv2, nn.ReLU(), pool, nn.Flatten()
    return nn.Sequential(*first, m.linear1, nn.ReLU(), m.linear2, nn.ReLU(), m.linear3)


def simple_cnn() -> nn.Module:
    """Return the network of pfl's benchmark, as a sequence of layers of torch."""
    m = SimpleCNN(3 * 32 * 32, 10)
    first = m.conv1, nn.ReLU(), m.conv2, nn.ReLU(), nn.MaxPool2d(2), m.dropout1, nn.Flatten()
    return nn.Sequential(*first, m.linear1, nn.ReLU(), m.dropout2, m.linear2)


class Recurrent(nn.Module):
    """A GRU whose last output predicts the class."""

    def __init__(self) -> None:
        super().__init__()
        self.recurrent, self.last = nn.GRU(16, 64, batch_first=True), nn.Linear(64, 10)

    def forward(self, a: torch.Tensor) -> torch.Tensor:
        """Return the scores of sequences `[m, steps, 16]`."""
        return self.last(self.recurrent(a)[0][:, -1])


JOBS = {
    "softmax": Job(lambda: mlp(784, 10, [], 0, "relu", "uniform")),
    "softmax, 100,000 clients": Job(lambda: mlp(784, 10, [], 0, "relu", "uniform"), clients=100_000),
    "mlp": Job(lambda: mlp(784, 10, [200], 0, "relu", "uniform")),
    "lenet5": Job(lenet5, rounds=5),
    "gru": Job(Recurrent, (28, 16), clients=500, cohort=20, own=40, rounds=5),
}


def run(job: Job, model: nn.Module, data: Data, progress: Callable[..., None] | None = None) -> nn.Module:
    """Return the model that `fedsim.run` trains. It calls `progress` after every second round."""
    optimiser = SGD(step=job.step)
    method = FedAvg(epochs=1, batch=Sampling(job.batch, "epoch"), optimiser=optimiser, participants=job.cohort)
    with tempfile.TemporaryDirectory() as folder:
        result = fedsim.run(
            topology=Topology.server(job.clients),
            problem=ModuleProblem(model, data, job.parts(len(data)), "cross_entropy", dtype="float32"),
            algorithm=method,
            start={"kind": "problem"},
            schedule={"horizon": WARM_UP + job.rounds},
            record={"every": WARM_UP, "metrics": ["consensus"]},
            engine={"device": job.device},
            folder=f"{folder}/run",
            progress=progress,
        )
        trained = load_run(result).model()
    assert isinstance(trained, nn.Module)
    return trained


def ours(job: Job, model: nn.Module, data: Data) -> Spent:
    """Return the time of fedsim. The first rounds are not counted."""
    times: dict[float, float] = {}

    def progress(_name: str, now: float, _horizon: float, _row: object) -> None:
        times[now] = job.clock()

    trained = run(job, model, data, progress)
    return 1e3 * (times[WARM_UP + job.rounds] - times[WARM_UP]) / job.rounds, loss_of(trained, data)


def memory(job: Job) -> None:
    """Print the peak of resident memory in a run, above that before it."""
    torch.manual_seed(0)
    model, data = job.model().float(), job.records()
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak
    before = resident("VmRSS")
    run(job, model, data)
    dim = sum(p.numel() for p in model.parameters())
    models, peak = job.cohort * dim * 4e-6, resident("VmHWM") - before
    print(f"{job.clients:,} clients, {job.cohort} participate: peak {peak:.0f} MB, [participants, dim] {models:.0f} MB")


def resident(what: str) -> float:
    """Return an entry of `/proc/self/status` in megabytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(what)) / 1e3


def loop(job: Job, model: nn.Module, data: Data) -> Spent:
    """Return the time of a script that trains every client with torch.optim, and computes the mean."""
    parts, rng, model = job.parts(len(data)), np.random.default_rng(2), model.to(job.device)
    a, b = torch.from_numpy(data.features).to(job.device), torch.from_numpy(data.labels).to(job.device)
    server = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    clock = 0.0
    for k in range(WARM_UP + job.rounds):
        clock = job.clock() if k == WARM_UP else clock
        total = torch.zeros_like(server)
        for client in rng.permutation(job.clients)[: job.cohort]:
            nn.utils.vector_to_parameters(server.clone(), model.parameters())
            optimiser = torch.optim.SGD(model.parameters(), job.step)
            for own in torch.from_numpy(rng.permutation(parts[client])).to(job.device).split(job.batch):
                optimiser.zero_grad()
                nn.functional.cross_entropy(model(a[own]), b[own]).backward()
                optimiser.step()
            total += nn.utils.parameters_to_vector(model.parameters()).detach()
        server = total / job.cohort
    spent = job.clock() - clock
    nn.utils.vector_to_parameters(server, model.parameters())
    return 1e3 * spent / job.rounds, loss_of(model, data)


def pfl(python: str, job: Job, model: nn.Module, data: Data) -> Spent:
    """Return the time of the training loop of pfl-research, which runs in a separate environment."""
    with tempfile.TemporaryDirectory() as folder:
        torch.save(model, Path(folder) / "model.pt")
        np.savez(Path(folder) / "data.npz", a=data.features, b=data.labels, parts=np.stack(job.parts(len(data))))
        numbers = map(str, (job.rounds, job.cohort, job.batch, job.step))
        around = {**os.environ, "PFL_PYTORCH_DEVICE": job.device}
        done = subprocess.run([python, PFL, folder, *numbers], env=around, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{python} {PFL.name} failed:\n{done.stderr}")
        model.load_state_dict(torch.load(Path(folder) / "trained.pt", map_location="cpu"))
    return float(done.stdout.split()[-1]), loss_of(model, data)


def loss_of(model: nn.Module, data: Data) -> float:
    """Return the mean loss over the first records."""
    a, b = torch.from_numpy(data.features[:TEST]), torch.from_numpy(data.labels[:TEST])
    model.cpu().eval()
    with torch.no_grad():
        losses = [
            nn.functional.cross_entropy(model(x), y) * len(y) for x, y in zip(a.split(500), b.split(500), strict=True)
        ]
    return float(sum(losses)) / len(b)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=f"some of {', '.join([*JOBS, 'cifar10'])}")
    parser.add_argument("--pfl", metavar="PYTHON", help="an interpreter that imports pfl")
    parser.add_argument("--memory", action="store_true", help="only measure memory")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--clients", type=int, default=1_000, help="of cifar10")
    parser.add_argument("--rounds", type=int, default=20, help="of cifar10")
    arguments = parser.parse_args()
    prepare()
    if arguments.memory:
        memory(replace(JOBS["mlp"], clients=100_000))
        return
    cohort = min(50, arguments.clients)
    cifar10 = Job(simple_cnn, (3, 32, 32), arguments.clients, cohort, 50, 0.1, arguments.rounds, arguments.device)
    print(f"{'':<26}{'fedsim':>16}{'torch loop':>16}{'pfl':>16}   ms a round (final loss)")
    for name in arguments.jobs:
        job = cifar10 if name == "cifar10" else JOBS[name]
        torch.manual_seed(0)
        data, model = job.records(), job.model().float()
        results = [ours(job, deepcopy(model), data)]
        if job.clients <= 1_000:
            results.append(loop(job, deepcopy(model), data))
            if arguments.pfl and name != "gru":  # pfl's interpreter does not know the class of this model
                results.append(pfl(arguments.pfl, job, deepcopy(model), data))
        cells = "".join(f"{f'{spent:.1f} ({loss:.3f})':>16}" for spent, loss in results)
        print(f"{name:<26}{cells}", flush=True)


if __name__ == "__main__":
    main()
