"""A step of `fedsim.Optimizer` against DistributedDataParallel: `python -m benchmarks.thin_link`, as root.

Four virtual hosts have 40 Mbit/s and use Gloo. The model has 2.1 MB in eight layers, whose sleeps stand for a GPU.
Buckets of 0.25 MB stand for the default of DistributedDataParallel with a model 100 times as large. It then sends the
gradients of later layers while it computes those of earlier ones. A time is the mean of eight steps.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import fedsim
from benchmarks.distant_hosts import DistantHosts

HOSTS, MBIT, LATENCY = 4, 40, 0.001
LAYERS, WIDTH = 8, 256
FORWARD_SECONDS, BACKWARD_SECONDS = 0.3, 0.6
FIRST_STEPS, TIMED_STEPS = 2, 8
ETA = 0.01
BASELINE = "DistributedDataParallel"
MEGABYTES_OF_BUCKET = {BASELINE: 0.25, f"{BASELINE}, one bucket": 25}
METHODS: dict[str, tuple[dict[str, Any], str]] = {
    "allreduce_sgd": ({"eta": ETA}, "server"),
    "decentralized_sgd": ({"eta": ETA}, "ring"),
    "dproxsgt": ({"eta": ETA}, "ring"),
    "cdproxsgt": ({"eta": ETA, "compress": {"kind": "top_k", "ratio": 0.03}}, "ring"),
    "diloco": ({"lr": ETA, "local_steps": TIMED_STEPS}, "server"),
}


class SlowLayer(torch.nn.Linear):
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        time.sleep(FORWARD_SECONDS / LAYERS)
        output = super().forward(input).tanh()
        output.register_hook(lambda gradient: time.sleep(BACKWARD_SECONDS / LAYERS))
        return output


def step_seconds(name: str) -> float:
    """Train as one rank, and return the time of a step."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(SlowLayer(WIDTH, WIDTH) for _ in range(LAYERS)))
    if name in METHODS:
        options, topology = METHODS[name]
        optimizer = fedsim.Optimizer(model, {"kind": name, **options}, topology)
    else:
        megabytes: Any = MEGABYTES_OF_BUCKET[name]
        model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=megabytes)
        optimizer = torch.optim.SGD(model.parameters(), lr=ETA)

    torch.manual_seed(1 + dist.get_rank())
    times = []
    for _ in range(FIRST_STEPS + TIMED_STEPS):
        optimizer.zero_grad()
        model(torch.randn(4, WIDTH)).square().sum().backward()
        optimizer.step()
        times.append(time.monotonic())
    return (times[-1] - times[FIRST_STEPS - 1]) / TIMED_STEPS


def main() -> None:
    """Start the job, whose rank 0 prints the table."""
    if sys.argv[1:] != ["rank"]:
        hosts = DistantHosts(HOSTS, LATENCY, [])
        hosts.limit_uploads(MBIT)
        with tempfile.TemporaryDirectory() as folder:
            hosts.run(["-m", "benchmarks.thin_link", "rank"], "gloo", Path(folder))
        return
    dist.init_process_group("gloo")
    seconds = {name: step_seconds(name) for name in (*MEGABYTES_OF_BUCKET, *METHODS)}
    if dist.get_rank() == 0:
        print("| method | step, s | ratio |\n|---|---|---|")
        for name, of_step in seconds.items():
            print(f"| {name} | {of_step:.2f} | {of_step / seconds[BASELINE]:.2f} |")


if __name__ == "__main__":
    main()
