"""The forms for graphs against the published forms with a server, and their growth with the number of nodes.

    python -m benchmarks.on_graphs

All exchanges have one mixing. The growth is measured in new processes, and its memory excludes that of a tiny run.
"""

from __future__ import annotations

import os
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

from benchmarks.in_turn import fastest

Section = dict[str, Any]


def forms(name: str, n: int, features: int = 1000) -> tuple[int, Section, Section]:
    """Return the rounds of a measurement, and the scenarios with a server and on a ring."""
    if name == "DIFF2":
        rounds = max(2, 800 // n)
        problem = {"kind": "shared_curvature", "records": 2000 * n}
        sections = {"problem": problem, "privacy": {"epsilon": 3, "delta": 1e-8, "trust": "local"}}
        published = {"kind": "diff2_gd", "eta": 0.5, "restart_period": 7, "clip_grad": 1.5, "clip_diff": 1.0}
        changes = {"kind": "diff2_gossip"}
    elif name == "FZooS":
        rounds = 1
        sections = {"problem": {"kind": "synthetic_quadratic", "dim": 30}}
        published = {"kind": "fzoos", "features": features, "feature_scale": 1}
        changes = {"kind": "fzoos_gossip", "gossip": 1}
    else:
        rounds = 200
        problem = {"kind": "router_scores", "tokens": 2048, "moe_num_experts": 16, "fresh": True}
        sections = {"problem": problem, "metric": "maxvio"}
        published = {"kind": "router_replay", "oracle": "none"}
        changes = {"bias_sync": "gossip"}
    with_server = {**sections, "topology": {"kind": "server", "n": n}, "algorithm": published}
    on_ring = {**sections, "topology": {"kind": "ring", "n": n}, "algorithm": published | changes}
    return rounds, with_server, on_ring


def time_and_memory(name: str, n: int) -> tuple[float, float]:
    """Return the milliseconds of a round on a ring, and the megabytes by which the run raises the peak of memory."""
    peaks = []
    for size in 16, n:
        rounds, _, scenario = forms(name, size, features=50)
        (milliseconds,) = fastest([], rounds, **scenario)
        status = Path("/proc/self/status").read_text().splitlines()
        peaks.append(next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) / 1e3)
    return milliseconds, peaks[1] - peaks[0]


def main() -> None:
    for name in "DIFF2", "FZooS", "replay":
        rounds, *scenarios = forms(name, 16)
        turns = [[fastest([], rounds, **scenario)[0] for scenario in scenarios] for _ in range(3)]
        server, ring = map(min, zip(*turns, strict=True))
        print(f"{name}, 16 nodes: {ring:.3g} ms on a ring, {server:.3g} ms with a server, ratio {ring / server:.2f}")
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
        for name in "DIFF2", "FZooS":
            for n in 100, 1000:
                milliseconds, megabytes = pool.submit(time_and_memory, name, n).result()
                print(f"{name}, {n:,} nodes: {milliseconds / n:.3g} ms and {megabytes / (n - 16):.2f} MB for each node")


if __name__ == "__main__":
    main()
