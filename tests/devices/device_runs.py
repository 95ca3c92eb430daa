"""Runs scenarios on the CPU and on the imitated device, and prints the differences.

    PYTHONPATH=tests python tests/devices/device_runs.py FOLDER [NAME ...]

In one process, the run on the device is interrupted and resumed. Under torchrun, every process has a device.
"""

import contextlib
import json
import os
import sys
import time
import traceback
from pathlib import Path

import far
import numpy as np

far.install()

from device_cases import CASES  # noqa: E402

import fedsim  # noqa: E402

MEASURED = "dsgd-measured"


def interrupt(_run, now, _horizon, _row):
    if now >= 2:
        raise InterruptedError


def run(name, device, folder):
    sections = {"schedule": {"horizon": 2}, "record": {"every": 1}, "checkpoint": {"every": 1}, **CASES[name]}
    sections["engine"] = {**sections.get("engine", {}), "device": device}

    def objects():
        """A problem stays on its device, so every run gets a new one."""
        problem = {"problem": sections["problem"]()} if callable(sections["problem"]) else {}
        return problem | ({"algorithm": sections["algorithm"]} if name == "own_client" else {})

    if device == "cpu" or "RANK" in os.environ:
        return fedsim.run(**sections | objects(), folder=folder)
    with contextlib.suppress(InterruptedError):
        fedsim.run(**sections | objects(), folder=folder, progress=interrupt)
    return fedsim.resume(folder, **objects())


def differences(name, folder):
    """Return the columns that differ, or the error of a run."""
    try:
        here, there = (run(name, device, folder / f"{name} {device}") for device in ("cpu", "cuda"))
    except Exception:
        return traceback.format_exc()
    if here is None:
        return ""
    assert there.facts["problem"]["device"] == far.NAME
    columns = [c for c in here.metrics.select_dtypes("number") if c != "wall_seconds"]
    columns = [c for c in columns if name != MEASURED or "seconds" not in c]
    same = lambda c: np.allclose(here.metrics[c], there.metrics[c], 1e-9, 1e-20, equal_nan=True)
    return "".join(f"{c}: {here.metrics[c].tolist()}, {there.metrics[c].tolist()}\n" for c in columns if not same(c))


def slow_process(folder):
    """Let process 0 compute for longer than the timeout, while the others wait for it in a sum."""
    from fedsim.problems.networks.module import ModuleProblem

    gradient, pause = ModuleProblem.gradient, float(os.environ["RANK"] == "0")
    ModuleProblem.gradient = lambda *args, **options: (time.sleep(pause), gradient(*args, **options))[1]
    case = CASES["diloco"]
    sections = {"problem": {**case["problem"], "partition": "iid"}, "engine": {"device": "cuda", "timeout": 10}}
    algorithm = {**case["algorithm"], "local_steps": 16}
    fedsim.run({**case, **sections, "algorithm": algorithm}, schedule={"horizon": 1}, folder=folder / "slow")


def main(folder, names):
    results = {}
    for name in names:
        results[name] = (slow_process(folder) or "") if name == "slow" else differences(name, folder)
        if results[name]:
            print(f"=== {name}\n{results[name]}", flush=True)
    if os.environ.get("RANK", "0") == "0":
        (folder / "differences.json").write_text(json.dumps({**results, "calls of NCCL": far.StrictNCCL.calls}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:] or list(CASES))
