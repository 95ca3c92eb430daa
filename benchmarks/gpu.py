"""Rounds on a GPU, and the same work in torch, JAX or Opacus: `python -m benchmarks.gpu [WORKLOAD ...]`.

A time is that of the fastest of three turns, after the turn in which the lanes are recorded. A turn includes one cheap
observation. A rival that is not installed is left out.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import torch

import fedsim
from benchmarks.gpu_workloads import WORKLOADS, Workload

TURNS = 3


def clock() -> float:
    """Return seconds, after the GPU has finished its work."""
    torch.cuda.synchronize()
    return time.perf_counter()


def ours(workload: Workload) -> tuple[float, float, str]:
    """Return the milliseconds of a round, the seconds of the whole run, and how its nodes were computed."""
    stamps: dict[float, float] = {}
    problem = workload.problem()
    begin = clock()
    with tempfile.TemporaryDirectory() as folder:
        result = fedsim.run(
            **workload.sections,
            problem=problem,
            schedule={"horizon": (TURNS + 1) * workload.rounds},
            record={"every": workload.rounds, "metrics": [workload.metric]},
            engine={"device": "cuda"},
            folder=f"{folder}/run",
            progress=lambda _name, now, *_: stamps.setdefault(now, clock()),
        )
        way = result.facts["problem"].get("rows", "")
    return 1e3 * np.diff([*stamps.values()][1:]).min() / workload.rounds, clock() - begin, way


def theirs(play: Callable[[], object]) -> float:
    """Return the milliseconds of a rival's round."""
    stamps = []
    for _ in range(TURNS + 1):
        for _ in range(3):
            play()
        stamps.append(clock())
    return 1e3 * np.diff(stamps).min() / 3


def main() -> None:
    """Print the table."""
    if not torch.cuda.is_available():
        sys.exit("This benchmark needs a CUDA device")
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    print(f"{torch.cuda.get_device_name()}, torch {torch.__version__}")
    print("| workload | ms for a round | ratio to rivals | s for the run | nodes |\n|---|--:|---|--:|---|")
    for name in sys.argv[1:] or WORKLOADS:
        milliseconds, seconds, way = ours(WORKLOADS[name])
        ratios = []
        for rival, prepare in WORKLOADS[name].rivals.items():
            with suppress(ImportError):
                of_rival = theirs(prepare())
                ratios.append(f"{milliseconds / of_rival:.2f} ({rival}, {of_rival:.1f} ms)")
        print(f"| `{name}` | {milliseconds:.1f} | {', '.join(ratios)} | {seconds:.1f} | {way} |", flush=True)


if __name__ == "__main__":
    main()
