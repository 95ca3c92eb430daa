"""Runs on an imitation of a CUDA device equal those on the CPU. torch must know the device from the start."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from devices.device_cases import CASES, WITHOUT_NETWORKS
from support.forked import interpreter
from support.kinds import assert_covered

from fedsim.testing import device_cases
from fedsim.testing.guard_cases import GUARD_CASES
from fedsim.testing.lane_cases import LANE_CASES

HERE = Path(__file__).parent
IN_THREE_PROCESSES = (
    "fedavg",
    "fedavg-median",
    "scaffold-1",
    "diloco-top-k",
    "fedbn",
    "files-of-nodes",
    "dsgd-norm",
    "top-k",
    "dsgd-chebyshev",
    "dsgd-noise",
    "moe-capacity",
    "dp_gd-dropout",
    "slow",
)


def python(*arguments):
    path = os.pathsep.join([str(HERE), str(HERE.parent), *filter(None, [os.environ.get("PYTHONPATH")])])
    options = {"capture_output": True, "text": True, "timeout": 800, "env": {**os.environ, "PYTHONPATH": path}}
    return subprocess.run([interpreter(), *map(str, arguments)], **options)


def differences(folder, *launcher, names=()):
    done = python(*launcher, HERE / "device_runs.py", folder, *names)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads((folder / "differences.json").read_text())


def test_every_method_has_a_case():
    """A new method runs on the device and in `fedsim doctor --gpu`, unless it cannot train networks."""
    tested = {case["algorithm"]["kind"] for case in device_cases.CASES.values()}
    place = "fedsim/testing/device_cases.py, or the kind to WITHOUT_NETWORKS in tests/devices/device_cases.py"
    assert_covered("algorithm", tested | WITHOUT_NETWORKS, place)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
def test_resumed_runs_on_the_device_equal_those_on_the_cpu(tmp_path):
    """No operation breaks a rule of CUDA, and all metrics and counts agree. One process runs all cases."""
    results = differences(tmp_path)
    assert {name: results[name] for name in CASES if results[name]} == {}


FEW_NETWORKS = ("lanes-unequal", "lanes-dataset", "loop-counter", "loop-torch-draw", "loop-mask", "loop-lstm-dropout")
# The imitation has no autocast.
OTHER_NETWORKS = sorted(LANE_CASES.keys() - {*FEW_NETWORKS, "lanes-bfloat16"})


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("names", [FEW_NETWORKS, pytest.param(OTHER_NETWORKS, marks=pytest.mark.long)])
def test_a_network_has_one_digest_for_any_number_of_lanes(names, tmp_path):
    """All runs are resumed. A step that a graph would not repeat stays in the plain loop, and the run says why."""
    results = differences(tmp_path, names=names)
    assert {name: results[name] for name in names if results[name]} == {}


@pytest.mark.slow
def test_a_hostile_record_moves_no_sum_of_a_shared_pass_beyond_its_sensitivity(tmp_path):
    """It may be huge, infinite or nan."""
    results = differences(tmp_path, names=GUARD_CASES)
    assert {name: results[name] for name in GUARD_CASES if results[name]} == {}


@pytest.mark.long
def test_three_processes_follow_the_rules_of_nccl(tmp_path):
    """Their results equal those on the CPU, and a process that waits for a slow one is not taken for stuck."""
    launcher = "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", 3
    results = differences(tmp_path, *launcher, names=IN_THREE_PROCESSES)
    assert results.pop("calls of NCCL") > 10
    assert results == dict.fromkeys(IN_THREE_PROCESSES, "")


@pytest.mark.slow
def test_the_device_rejects_what_cuda_rejects():
    """Otherwise the other tests would prove nothing."""
    done = python("-c", "import far, torch; far.install(); torch.ones(3).to(far.NAME) + torch.ones(3)")
    assert "far:0 and cpu" in done.stderr


@pytest.mark.slow
def test_models_stay_on_the_device_and_doctor_finds_a_fault(tmp_path):
    """Observations copy no shared model for each client, and fine-tune in ranges. A wrong operation fails its case."""
    results = differences(tmp_path, names=("transfers", "observations", "doctor", "moe_training"))
    assert max(counts["models"] for counts in results["transfers"].values()) < 3
    observations = results["observations"]  # of 12 clients
    assert observations["fedavg"]["uploaded"] < 2
    assert observations["fedproto"]["downloaded"] < 7
    assert observations["ifca"]["downloaded"] < 7
    assert observations["ifca"]["uploaded"] < 7
    assert observations["fedavg_ft"]["peak"] < 18
    assert [problem.partition(":")[0] for problem in results["doctor"]] == ["frozen"]
    assert results["moe_training"] == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"channel": {"drop": 0.1}}, "channel: it is only simulated on the CPU"),
        (
            {"problem": {"kind": "linear", "loss": "huber", "data": {"kind": "diabetes"}}},
            "'linear' computes on the CPU",
        ),
    ],
)
def test_channels_and_linear_models_are_refused_on_the_device(tmp_path, sections, message):
    """They are computed on the CPU."""
    sections = sections | {"engine": {"device": "cuda"}, "schedule": {"horizon": 1}}
    imports = "import far; far.install(); import fedsim; from device_cases import CASES"
    done = python("-c", f"{imports}; fedsim.run(CASES['extra'] | {sections}, folder={str(tmp_path / 'run')!r})")
    assert message in done.stderr
