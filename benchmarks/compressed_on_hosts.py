"""Predicted and measured seconds of compressed DiLoCo: `python -m benchmarks.compressed_on_hosts`, as root.

Three virtual hosts (`launch/limited-hosts.sh`) train with `fedsim.Optimizer`. Their links are so slow that they take
most of the time. The prediction is a simulation with the nominal speed of the links, and the time of a step of torch.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn

import fedsim

HOSTS = 3
ROUNDS = 6
DILOCO = {"kind": "diloco", "lr": 0.001, "local_steps": 2, "optimiser": {"kind": "adamw"}}
FOUR_BITS = {"kind": "uniform", "levels": 7, "block": 4096, "rounding": "nearest"}
JOBS: dict[str, tuple[int, dict[str, Any]]] = {  # Mbit/s, and the options
    "4 bits": (4, {"compress": FOUR_BITS}),
    "4 bits in both directions": (4, {"compress": FOUR_BITS, "compress_down": FOUR_BITS}),
    "top-k of 3 %": (2, {"compress": {"kind": "top_k", "ratio": 0.03}}),
}


def network() -> nn.Module:
    """Return a classifier with a million parameters."""
    return nn.Sequential(nn.Linear(1000, 1000), nn.Tanh(), nn.Linear(1000, 10))


def records(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random inputs and labels."""
    return torch.randn(count, 1000), torch.arange(count) % 10


def round_seconds(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
    """Return the mean time of a round, without the first one."""
    inputs, labels = records(30)
    ends = []
    for _ in range(ROUNDS + 1):
        for _ in range(DILOCO["local_steps"]):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        ends.append(time.perf_counter())
    return (ends[-1] - ends[0]) / ROUNDS


def predicted(mbit: int, options: dict[str, Any]) -> float:
    """Return the simulated seconds of a round."""
    model = network()
    step_seconds = round_seconds(model, torch.optim.AdamW(model.parameters())) / DILOCO["local_steps"]
    with TemporaryDirectory() as folder:
        result: Any = fedsim.run(
            topology={"kind": "server", "n": HOSTS},
            problem=fedsim.Network(network(), records(30 * HOSTS)),
            algorithm=DILOCO | options,
            cluster={"compute": {"gradient_seconds": step_seconds}, "links": {"upload": mbit, "download": mbit}},
            schedule={"horizon": ROUNDS},
            record={"every": ROUNDS, "metrics": ["loss"]},
            folder=Path(folder, "run"),
        )
        seconds = result.metrics["cluster_seconds"]
    return (seconds.iloc[-1] - seconds.iloc[0]) / ROUNDS


def measured(name: str, mbit: int) -> float:
    """Return the seconds of a round on the slowest host."""
    command = [Path(__file__).parents[1] / "launch/limited-hosts.sh", str(HOSTS), str(mbit), __file__, name]
    job = subprocess.run(command, env=os.environ | {"PYTHON": sys.executable}, capture_output=True, text=True)
    if job.returncode:
        sys.exit(job.stderr[-3000:])
    return max(map(float, re.findall(r"a round takes (\S+) s", job.stdout)))


def main() -> None:
    """Print the table. On a host, run the job that the argument names."""
    if len(sys.argv) > 1:
        model = network()
        optimizer = fedsim.Optimizer(model, DILOCO | JOBS[sys.argv[1]][1], "server")
        print(f"a round takes {round_seconds(model, optimizer)} s")
        return
    print("| messages | Mbit/s | predicted round, s | measured, s | ratio |\n|---|---|---|---|---|", flush=True)
    for name, (mbit, options) in JOBS.items():
        planned, seconds = predicted(mbit, options), measured(name, mbit)
        print(f"| {name} | {mbit} | {planned:.2f} | {seconds:.2f} | {seconds / planned:.2f} |", flush=True)


if __name__ == "__main__":
    main()
