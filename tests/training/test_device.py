"""On an imitation of a CUDA device and of NCCL, a loop gives the results of the CPU."""

import pytest
import torch
from devices import far
from training.jobs import returned
from training.loops import RECORDS, flat, network, step, through_file

import fedsim

TOP_K = {"kind": "top_k", "ratio": 0.3}
CASES = {
    "gradient_tracking": ({}, "ring"),
    "choco_sgd": ({"compress": TOP_K, "gamma": 0.3}, "ring"),
    "allreduce_sgd": ({"optimiser": {"kind": "adamw"}}, "ring"),
    "diloco": ({"local_steps": 2}, "server"),
}


def trained(kind, rank, device):
    options, topology = CASES[kind]
    model = network(norm=kind == "gradient_tracking").to(device)
    optimizer = fedsim.Optimizer(model, {"kind": kind, "lr": 0.1, **options}, topology)
    for number in range(4):
        if number == 2:
            optimizer.load_state_dict(through_file(optimizer.state_dict()))
        step(model, optimizer, [part.to(device) for part in RECORDS[rank]])
    assert optimizer._driver.request.point.device == torch.device(device)
    optimizer.eval()
    return flat(model), optimizer.counts["bytes"]


def on_both_devices(rank):
    far.install()
    return {kind: [trained(kind, rank, device) for device in ("cpu", far.NAME)] for kind in CASES}


@pytest.mark.slow
@pytest.mark.skipif(far.SETUP is None, reason="torch can imitate a device since version 2.9")
def test_the_state_is_on_the_device_of_the_model(tmp_path):
    """Two processes train, save and continue there."""
    for results in returned(on_both_devices, 2, tmp_path):
        for here, there in results.values():
            torch.testing.assert_close(there, here, rtol=0, atol=1e-12)
