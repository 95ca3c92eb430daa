"""CPU time and memory of a step of `fedsim.Optimizer`: `torchrun --nproc-per-node 2 -m benchmarks.training [NAME ...]`.

The model has 10.5 million parameters, and a batch has 32 records. The baseline is DistributedDataParallel with the
method's local optimiser, or a plain script for DiLoCo. Its steps and those of the method take turns, so that both see
the same load of the machine. This needs Linux.
"""

from __future__ import annotations

import ctypes
import gc
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import fedsim

METHODS: dict[str, tuple[dict[str, Any], str]] = {
    "decentralized_sgd": ({}, "ring"),
    "allreduce_sgd": ({}, "ring"),
    "gradient_tracking": ({}, "ring"),
    "fedavg": ({"local_steps": 8}, "server"),
    "diloco": ({"local_steps": 8, "optimiser": {"kind": "adamw", "weight_decay": 0.01}}, "server"),
}
WIDTH = 1024
LAYERS = 10
STEPS = 8
REPEATS = 9
LR = 1e-5


def training(name: str, width: int, is_baseline: bool = False) -> Callable[[], None]:
    """Return a function that takes `STEPS` steps of a method, or of its baseline."""
    model = nn.Sequential(*(layer for _ in range(LAYERS) for layer in (nn.Linear(width, width), nn.Tanh())))
    options, topology = METHODS[name]
    end_round = None
    if is_baseline:
        optimizer = (torch.optim.AdamW if "optimiser" in options else torch.optim.SGD)(model.parameters(), lr=LR)
        if name == "diloco":
            end_round = outer_step(model)
        else:
            model = nn.parallel.DistributedDataParallel(model)
    else:
        optimizer = fedsim.Optimizer(model, {"kind": name, "lr": LR, **options}, topology)
    inputs = torch.randn(32, width)

    def steps() -> None:
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        if end_round:
            end_round()

    return steps


def outer_step(model: nn.Module) -> Callable[[], None]:
    """Return the function with which a plain script ends a round of DiLoCo."""
    common = [parameter.detach().clone() for parameter in model.parameters()]
    outer = torch.optim.SGD(common, lr=0.7, momentum=0.9, nesterov=True)

    def end_round() -> None:
        for shared, parameter in zip(common, model.parameters(), strict=True):
            shared.grad = (shared - parameter.data) / dist.get_world_size()
            dist.all_reduce(shared.grad)
        outer.step()
        outer.zero_grad()
        for shared, parameter in zip(common, model.parameters(), strict=True):
            parameter.data.copy_(shared)

    return end_round


def memory(key: str) -> int:
    """Return a figure of this process's memory, in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(key))


def peak_in_models(name: str, is_baseline: bool = False) -> float:
    """Return the largest memory during steps, including the model and its gradient."""
    # A small model loads the code, which must not count as memory of the method.
    training(name, 256, is_baseline)()
    gc.collect()
    ctypes.CDLL("libc.so.6").malloc_trim(0)
    before = memory("VmRSS")
    steps = training(name, WIDTH, is_baseline)
    steps()
    Path("/proc/self/clear_refs").write_text("5")
    steps()
    return (memory("VmHWM") - before) / (4 * LAYERS * WIDTH * (WIDTH + 1))


def cpu_seconds(steps: Callable[[], None]) -> float:
    """Return the CPU time of all threads for one step."""
    start = time.process_time()
    steps()
    return (time.process_time() - start) / STEPS


def main() -> None:
    """Print the table on rank 0."""
    dist.init_process_group("gloo")
    lines = [
        "| method | CPU ms | of the baseline | ratio | peak, in models | of the baseline |",
        "|---|---|---|---|---|---|",
    ]
    for name in sys.argv[1:] or METHODS:
        peaks = f"{peak_in_models(name):.1f} | {peak_in_models(name, is_baseline=True):.1f}"
        pair = training(name, WIDTH), training(name, WIDTH, is_baseline=True)
        times = [[cpu_seconds(steps) for steps in pair] for _ in range(REPEATS + 1)][1:]
        own, baseline = (statistics.median(column) for column in zip(*times, strict=True))
        lines.append(f"| `{name}` | {own * 1e3:.0f} | {baseline * 1e3:.0f} | {own / baseline:.2f} | {peaks} |")
        del pair
    if dist.get_rank() == 0:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
