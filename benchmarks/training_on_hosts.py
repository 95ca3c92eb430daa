"""Seconds of the guide's training script to its target loss: `python -m benchmarks.training_on_hosts`, as root.

Three virtual hosts (`launch/limited-hosts.sh`) with slow links run the script before and after the guide's changes. The
prediction is a simulation of the same model, data and method, with the nominal speed of the links. Its gradients take
as long as the script's steps on fast links, which include the evaluations and the sharing of the machine's cores.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn

import fedsim

ROOT = Path(__file__).parents[1]
HOSTS = 3
MBIT = 4
FAST = 100_000  # Mbit/s of links that do not limit the script
STEPS = 20  # of an epoch, after which the script tests its loss
INNER = {"kind": "adamw", "weight_decay": 0.01}
METHODS: dict[str, dict[str, Any]] = {
    "DistributedDataParallel": {"kind": "allreduce_sgd", "optimiser": INNER},
    "DiLoCo": {"kind": "diloco", "local_steps": STEPS, "optimiser": INNER, "server": {"kind": "sgd", "step": 1}},
}


def script(is_changed: bool) -> str:
    """Return the text of the guide's script."""
    page = (ROOT / "docs/guide/training-loop.md").read_text(encoding="utf-8")
    (changes,) = re.findall(r"^```diff\n(.*?)^```", page, re.M | re.S)
    return "\n".join(line[1:] for line in changes.splitlines() if line[:1] != ("-" if is_changed else "+"))


def predicted(method: dict[str, Any], gradient_seconds: float, folder: Path) -> tuple[int, float]:
    """Return the simulated epochs and seconds to the target."""
    digits = load_digits()
    records = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
    rounds = STEPS // method.get("local_steps", 1)
    # In a ring all-reduce, the connection of each host carries one link in each direction.
    links = "".join(f"{u},{v},{MBIT},0\n" for u in range(HOSTS) for v in range(u))
    (folder / "links.csv").write_text(f"from,to,mbit,latency_ms\n{links}")
    network = {"file": str(folder / "links.csv"), "sum": "ring"}
    result: Any = fedsim.run(
        topology={"kind": "server", "n": HOSTS},
        problem=fedsim.Network(model, records),
        algorithm=method | {"lr": 0.003, "batch": {"size": 30, "kind": "epoch"}},
        cluster={"compute": {"gradient_seconds": gradient_seconds}, "network": network},
        schedule={"horizon": 50 * rounds},
        record={"every": rounds, "metrics": ["loss"]},
        stop={"loss": 0.05},
        folder=folder / method["kind"],
    )
    return round(result.last("round") / rounds), result.last("cluster_seconds")


def measured(is_changed: bool, mbit: int, folder: Path) -> tuple[int, float]:
    """Return the epochs and seconds that the script prints on the hosts."""
    (folder / "train.py").write_text(script(is_changed))
    command = [ROOT / "launch/limited-hosts.sh", str(HOSTS), str(mbit), folder / "train.py"]
    job = subprocess.run(command, env=os.environ | {"PYTHON": sys.executable}, capture_output=True, text=True)
    printed = re.search(r"after (\d+) epochs and (\S+) s", job.stdout)
    if job.returncode or not printed:
        sys.exit(job.stderr[-3000:])
    return int(printed[1]), float(printed[2])


def main() -> None:
    """Print the table."""
    print("| script | predicted epochs | s | measured epochs | s | ratio | per epoch |", flush=True)
    print("|---|---|---|---|---|---|---|")
    with TemporaryDirectory() as folder:
        for name, method in METHODS.items():
            epochs, computing = measured(name == "DiLoCo", FAST, Path(folder))
            planned_epochs, planned = predicted(method, computing / (epochs * STEPS), Path(folder))
            epochs, seconds = measured(name == "DiLoCo", MBIT, Path(folder))
            ratios = f"{seconds / planned:.2f}", f"{seconds / planned * planned_epochs / epochs:.2f}"
            row = name, planned_epochs, f"{planned:.1f}", epochs, f"{seconds:.1f}", *ratios
            print(f"| {' | '.join(map(str, row))} |", flush=True)


if __name__ == "__main__":
    main()
