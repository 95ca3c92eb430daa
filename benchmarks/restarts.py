"""The time from a kill to the next round under torchrun, against a cold start: `python -m benchmarks.restarts`."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

N_RESTARTS = 2
# Each start logs the time of its first new round. All but the last are killed two rounds after their next checkpoint.
HOOK = f"""
import os, time

def log(event):
    with open("times", "a") as file:
        print(event, time.time(), file=file)

def kill(run, now, horizon, row):
    number = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    if now == 10 * number + 1:
        log("round")
    if now == 10 * number + 12 and number < {N_RESTARTS}:
        log("kill")
        os.kill(os.getpid(), 9)
"""


def seconds_to_first_rounds(dim: int) -> list[float]:
    """Return the seconds from the start of torchrun to the first round, and then from each kill to the next round."""
    scenario = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": dim},
        "algorithm": {"kind": "gradient_tracking", "eta": 0.001},
        "schedule": {"horizon": 10 * N_RESTARTS + 5},
        "record": {"every": 1},
        "checkpoint": {"every": 10},
    }
    launcher = (
        f"-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 --max-restarts {N_RESTARTS}"
    )
    command = "-m fedsim -- run s.yaml --no-plot --hook hook.py:kill"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "s.yaml").write_text(json.dumps(scenario))
        Path(folder, "hook.py").write_text(HOOK)
        times = [time.time()]
        subprocess.run(
            [sys.executable, *launcher.split(), *command.split()], cwd=folder, capture_output=True, check=True
        )
        times += [float(line.split()[1]) for line in Path(folder, "times").read_text().splitlines()]
    return [end - start for start, end in zip(times[::2], times[1::2], strict=True)]


if __name__ == "__main__":
    for dim in (10, 500):
        cold, *restarts = seconds_to_first_rounds(dim)
        ratios = ", ".join(f"{seconds / cold:.2f}" for seconds in restarts)
        print(f"dim {dim}: a cold start takes {cold:.1f} s, and the restarts take {ratios} times as long", flush=True)
