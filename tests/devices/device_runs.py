"""Runs scenarios on the CPU and on the imitated device, and prints the differences.

    PYTHONPATH=tests python tests/devices/device_runs.py FOLDER [NAME ...]

In one process, the run on the device is interrupted and resumed. Under torchrun, every process has a device.
"""

import json
import os
import sys
import time
import traceback
from pathlib import Path

import far

far.install()

from device_cases import CASES  # noqa: E402

import fedsim  # noqa: E402
from fedsim.testing import devices  # noqa: E402


def differences(name, folder):
    """Return the columns that differ, or the error of a run. This device has the random numbers of the CPU."""
    try:
        return devices.differences(CASES[name], folder / name, relative=1e-9)
    except Exception:
        return traceback.format_exc()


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
