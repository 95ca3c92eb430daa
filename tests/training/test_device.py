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
    "fedavg": ({"local_steps": 2, "compress": {"kind": "top_k", "ratio": 0.1}}, "server"),
    "sign_sgd": ({}, "server"),
    "hierarchical_fedavg": ({"local_steps": 2, "group": 2, "compress": TOP_K}, "ring"),
}


def trained(kind, rank, device, moved=None):
    options, topology = CASES[kind]
    model = network(norm=kind in ("gradient_tracking", "diloco")).to("cpu" if moved else device)
    optimizer = fedsim.Optimizer(model, {"kind": kind, "lr": 0.1, **options}, topology)
    model.to(device)
    if moved == "as by Accelerate":
        optimizer.load_state_dict(optimizer.state_dict())
    for number in range(4):
        if number == 2:
            optimizer.load_state_dict(through_file(optimizer.state_dict()))
        step(model, optimizer, [part.to(device) for part in RECORDS[rank]])
    assert optimizer._driver.request.point.device == torch.device(device)
    optimizer.eval()
    return flat(model), optimizer.counts["bytes"]


def on_both_devices(rank):
    far.install()
    torch.__future__.set_swap_module_params_on_conversion(
        True
    )  # As with CUDA, a moved parameter stays the same object.
    ways = [("cpu",), (far.NAME,), (far.NAME, "later"), (far.NAME, "as by Accelerate")]
    results = {kind: [trained(kind, rank, *way) for way in ways] for kind in CASES}

    model = torch.nn.Linear(100, 100).to(far.NAME)
    optimizer = fedsim.Optimizer(model, {"kind": "diloco", "lr": 0.1, "local_steps": 1, "compress": TOP_K}, "server")
    before = optimizer.counts
    model(torch.ones(100).to(far.NAME)).sum().backward()
    optimizer.step()
    sent, counted = (optimizer.counts[name] - before[name] for name in ("wire_bytes", "bytes_up"))
    assert counted < sent < counted + 200
    return results


@pytest.mark.long
def test_the_state_is_on_the_device_of_the_model(tmp_path):
    """Two processes train, save and continue there, also if the model is moved after its optimiser exists."""
    for results in returned(on_both_devices, 2, tmp_path):
        for here, *there in results.values():
            torch.testing.assert_close(there, [here] * 3, rtol=0, atol=1e-12)
