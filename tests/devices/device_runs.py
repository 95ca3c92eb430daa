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
from unittest import mock

import far
import torch
from torch import nn

far.install()

from device_cases import CASES  # noqa: E402

import fedsim  # noqa: E402
from fedsim.engine import row_blocks  # noqa: E402
from fedsim.testing import devices  # noqa: E402
from fedsim.testing.device_cases import MLP, network  # noqa: E402
from fedsim.testing.guard_cases import GUARD_CASES, guard_differences  # noqa: E402
from fedsim.testing.lane_cases import LANE_CASES  # noqa: E402

PERSONAL = {"fedper": ["2.bias"], "fedrep": ["2.bias"], "ditto": []}  # methods and their personal layers
# For each method, its options and the number of clients that an observation computes together.
OBSERVED = {
    "fedavg": ({}, 12),
    "fedproto": ({"predict": "nearest"}, 12),
    "ifca": ({}, 12),
    "fedavg_ft": ({"tune_steps": 1}, 3),
}


def differences(name, folder):
    """Return the columns that differ, or the error of a run. This device has the random numbers of the CPU."""
    try:
        if name in GUARD_CASES:
            return guard_differences(GUARD_CASES[name], far.NAME)
        if case := LANE_CASES.get(name):
            # The imitation computes recurrent layers on the CPU, so they cannot be recorded.
            case = case._replace(way="cannot be recorded") if name == "lanes-lstm" else case
            return devices.lane_differences(case, folder / name, lanes=(2, 16))
        return devices.differences(CASES[name], folder / name, relative=1e-9)
    except Exception:
        return traceback.format_exc()


def slow_process(folder):
    """Let process 0 compute for longer than the timeout, while the others wait for it in a sum."""
    from fedsim.problems.networks.module import ModuleProblem

    # The others must need less than the timeout on a busy machine, too, so they have little to compute.
    timeout = 15
    gradient = ModuleProblem.gradient
    pauses = []

    def after_observation(_name, now, _horizon, _row):
        if now == 0 and os.environ["RANK"] == "0":
            pauses.append(timeout + 4)

    def slow_gradient(problem, *args, **options):
        # It reports progress meanwhile, as a black box does. Otherwise, it would be stuck itself.
        for _ in range(pauses.pop() if pauses else 0):
            time.sleep(1)
            problem.evaluations += 1
        return gradient(problem, *args, **options)

    case = CASES["diloco"]
    sections = {
        "problem": {**case["problem"], "partition": "iid"},
        "algorithm": {**case["algorithm"], "local_steps": 2},
        "engine": {"device": "cuda", "timeout": timeout},
        "schedule": {"horizon": 1},
    }
    with mock.patch.object(ModuleProblem, "gradient", slow_gradient):
        run = fedsim.run(case | sections, folder=folder / "slow", progress=after_observation)
    assert run.last("wall_seconds") > timeout


def transfers(folder):
    """Return the models that are copied to the host, and the waits, in a round of many nodes with its observation."""
    results = {}
    for name in ("dsgd-norm", "top-k", "choco-qsgd", "choco-sign", "choco-int4", "fedavg", *PERSONAL):
        case = CASES[name]
        problem = {**MLP, "hidden": [600], "partition": "iid"}
        if callable(case["problem"]):
            problem = network(lambda: nn.Sequential(nn.Linear(6, 900), nn.BatchNorm1d(900), nn.Linear(900, 3)))()
        nodes = 8 if callable(case["problem"]) else 24
        if name in PERSONAL:
            problem |= {"hidden": [2400], "local": PERSONAL[name]}
            case = {**case, "algorithm": {**case["algorithm"], "participants": 1}}
        sections = {"topology": {**case["topology"], "n": nodes}, "problem": problem, "algorithm": case["algorithm"]}
        seen = []
        result = fedsim.run(
            **sections,
            engine={"device": "cuda"},
            schedule={"horizon": 3},
            folder=folder / f"transfers {name}",
            progress=lambda *_, seen=seen: seen.append(far.COUNTS.copy()),
        )
        last = seen[-1] - seen[-2]
        results[name] = {"models": last["downloaded"] / result.facts["problem"]["dim"], "waits": last["waits"]}
    return results


def observation(name, folder):
    """Return the models that an observation of 12 clients uploads and downloads, and its peak of models on the device.

    One client takes part in a round. Ranges of clients have the size in `OBSERVED`.
    """
    options, clients_in_range = OBSERVED[name]
    problem = {**MLP, "hidden": [600], "partition": {"kind": "iid", "held_out": 0.3}}
    model_size = 6003
    model_bytes = 8 * model_size
    counts = []
    peaks = []

    def measure(*_):
        counts.append(far.COUNTS.copy())
        peaks.append(far.Far.memory.peak)
        far.Far.memory = far.Memory()

    with (
        mock.patch.multiple(row_blocks, LARGE=0, PIECE_BYTES=clients_in_range * model_bytes),
        mock.patch.object(far.Far, "memory", far.Memory()),
        # Autograd's thread for the device frees its tensors while the caller continues, so the peak would vary.
        torch.autograd.set_multithreading_enabled(False),
    ):
        fedsim.run(
            topology={"kind": "server", "n": 12},
            problem=problem,
            algorithm={**CASES[name]["algorithm"], "participants": 1, **options},
            engine={"device": "cuda"},
            schedule={"horizon": 1},
            record={"metrics": ["own_test_accuracy"]},
            folder=folder / f"observation {name}",
            progress=measure,
        )
    last = counts[-1] - counts[-2]
    copies = {direction: last[direction] / model_size for direction in ("uploaded", "downloaded")}
    return {**copies, "peak": peaks[-1] / model_bytes}


def observations(folder):
    return {name: observation(name, folder) for name in OBSERVED}


def doctor(_folder):
    """Return the problems that `fedsim doctor --gpu` finds if the device computes a wrong tanh."""
    run = far._run
    wrong = torch.ops.aten.tanh.default
    far._run = lambda operation, *rest: run(torch.ops.aten.sin.default if operation is wrong else operation, *rest)
    try:
        return devices.compare_devices(print, {name: CASES[name] for name in ("step-attributes", "frozen")})["problems"]
    finally:
        far._run = run


SPECIAL_RUNS = {"slow": slow_process, "transfers": transfers, "observations": observations, "doctor": doctor}


def main(folder, names):
    results = {}
    for name in names:
        special = SPECIAL_RUNS.get(name)
        results[name] = (special(folder) or "") if special else differences(name, folder)
        if results[name]:
            print(f"=== {name}\n{results[name]}", flush=True)
    if os.environ.get("RANK", "0") == "0":
        (folder / "differences.json").write_text(json.dumps({**results, "calls of NCCL": far.StrictNCCL.calls}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:] or list(CASES))
