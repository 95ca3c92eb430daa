"""Networks and large models against scripts that were written for them: `python -m benchmarks.large_models [NAME ...]`.

The names are those of the functions in `ALL`. Except in `memory`, a figure is the time of fedsim with its default
settings, divided by that of the baseline. Times are CPU seconds, except in `two_cores`.
"""

from __future__ import annotations

import copy
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

import fedsim
from benchmarks.whole_studies import marks_of_run, report
from fedsim.parallel.machine import prepare

prepare()  # before torch computes anything

import torch  # noqa: E402
from torch import nn  # noqa: E402

Clock = Callable[[], float]


class Femnist:
    """FedAvg with the network of Reddi et al. (2021) on random images: 10 of 100 clients, with 60 images each."""

    CLIENTS, PARTICIPANTS, RECORDS, BATCH, TESTS, ROUNDS = 100, 10, 60, 20, 1000, 3

    def __init__(self) -> None:
        torch.manual_seed(0)
        features = nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25)
        head = nn.Flatten(), nn.Linear(9216, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, 62)
        self.model, self.labels = nn.Sequential(*features, *head), torch.randint(62, (7000,))
        self.images = torch.randn(7000, 1, 28, 28) + torch.randn(62, 1, 28, 28)[self.labels]

    def in_fedsim(self, clock: Clock, **record: Any) -> float:
        """Return the seconds of a round after the first."""
        train, test = ((self.images[part], self.labels[part]) for part in (slice(6000), slice(6000, None)))
        method = {"kind": "fedavg", "epochs": 1, "participants": self.PARTICIPANTS, "batch": {"size": self.BATCH}}
        marks = marks_of_run(
            clock,
            topology={"kind": "server", "n": self.CLIENTS},
            problem=fedsim.Network(self.model, train, test=test),
            algorithm=method | {"optimiser": {"kind": "sgd", "step": 0.05}},
            schedule={"horizon": self.ROUNDS},
            record=record,
        )
        return float(np.diff(marks[2:-1]).mean())

    def in_torch(self, clock: Clock) -> float:
        """Return the seconds of a round after the first, in a loop with `channels_last`."""
        server = copy.deepcopy(self.model).to(memory_format=torch.channels_last)
        images, client = self.images.contiguous(memory_format=torch.channels_last), copy.deepcopy(server)
        optimiser, rng, marks = torch.optim.SGD(client.parameters(), 0.05), np.random.default_rng(0), []
        for _ in range(self.ROUNDS):
            total = {name: torch.zeros_like(value) for name, value in server.state_dict().items()}
            for number in rng.choice(self.CLIENTS, self.PARTICIPANTS, replace=False):
                client.load_state_dict(server.state_dict())
                for batch in (number * self.RECORDS + rng.permutation(self.RECORDS)).reshape(-1, self.BATCH):
                    optimiser.zero_grad()
                    nn.functional.cross_entropy(client(images[batch]), self.labels[batch]).backward()
                    optimiser.step()
                for name, value in client.state_dict().items():
                    total[name] += value
            server.load_state_dict({name: value / self.PARTICIPANTS for name, value in total.items()})
            with torch.no_grad():
                logits = torch.cat([server.eval()(part) for part in images[6000:].split(50)])
                nn.functional.cross_entropy(logits, self.labels[6000:]).item()
                (logits.argmax(1) == self.labels[6000:]).sum().item()
            marks.append(clock())
        return float(np.diff(marks).mean())


TEST_METRICS = ["test_loss", "test_accuracy"]


def networks() -> None:
    """Rounds of FedAvg with a convolutional network, each with an evaluation."""
    job, clock = Femnist(), time.process_time
    with patch.dict(os.environ, FEDSIM_CORES="1"):
        with_tests = job.in_fedsim(clock, metrics=TEST_METRICS)
        report("a round of FedAvg with test metrics, against torch", with_tests, job.in_torch(clock))
        report("the same with the default metrics, against test metrics only", job.in_fedsim(clock), with_tests)


def two_cores() -> None:
    """The same in wall time, if both may use two threads."""
    job = Femnist()
    with patch.dict(os.environ, FEDSIM_CORES="2", OMP_NUM_THREADS="2"):
        ours = job.in_fedsim(time.perf_counter, metrics=TEST_METRICS)
    torch.set_num_threads(2)
    report("a round of FedAvg in wall time, against torch with two threads", ours, job.in_torch(time.perf_counter))
    torch.set_num_threads(1)


def large_dimension() -> None:
    """Two rounds of ten nodes with ten million parameters. It needs 7 GB."""
    problem = {"kind": "quadratic", "dim": int(os.environ.get("DIM", 10**7)), "shape": "diagonal"}
    method = {"kind": "gradient_tracking", "eta": 0.01}
    marks = marks_of_run(topology={"kind": "ring", "n": 10}, problem=problem, algorithm=method, schedule={"horizon": 2})
    whole = marks[-1] - marks[0]
    report("dimension 10^7: all but the two rounds, against the whole run", whole - (marks[-2] - marks[1]), whole)


NODES, DEPTH, WIDTH = 4, 10, 1024
ON_GRAPHS = {"cdproxsgt": {"eta": 0.01, "compress": {"kind": "top_k", "ratio": 0.05}}, "dadao": {"init": "local"}}


def perceptron(width: int) -> nn.Module:
    blocks = [layer for _ in range(DEPTH) for layer in (nn.Linear(width, width), nn.LayerNorm(width), nn.GELU())]
    return nn.Sequential(nn.Linear(64, width), *blocks, nn.Linear(width, 10))


def peak_after_run(kind: str, width: int) -> int:
    """Return the peak memory of this process in bytes, after four rounds on a ring."""
    records = torch.randn(16 * NODES, 64), torch.arange(16 * NODES) % 10
    marks_of_run(
        topology={"kind": "ring", "n": NODES},
        problem=fedsim.Network(lambda: perceptron(width), records, L=10, mu=0.1),
        algorithm={"kind": kind, "batch": {"size": 8}, **ON_GRAPHS[kind]},
        schedule={"horizon": 4},
        record={"every": 4},
    )
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def memory() -> None:
    """The peak memory of a whole run with a model of 42 MB, above that with a tiny one. It needs Linux."""
    model_bytes = 4 * DEPTH * WIDTH**2
    spawn = multiprocessing.get_context("spawn")
    for kind in ON_GRAPHS:
        with patch.dict(os.environ, FEDSIM_CORES="1"), ProcessPoolExecutor(1, spawn) as process:
            tiny, large = process.map(peak_after_run, [kind, kind], [16, WIDTH])
        print(f"{kind}: a peak of {(large - tiny) / (NODES * model_bytes):.1f} models for each node", flush=True)


ALL = networks, two_cores, large_dimension, memory

if __name__ == "__main__":
    for measure in ALL:
        if measure.__name__ in (sys.argv[1:] or [measure.__name__]):
            measure()
