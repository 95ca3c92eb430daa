"""Messages of large models, with one node in each process. They are sent without copies."""

import numpy as np
import pytest
import torch
from support.threads import in_ranks

import fedsim
from fedsim.api.requests import Mean, Mix
from fedsim.columns import Counts
from fedsim.engine.communication.answers import LocalNetwork
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix

DIM = 600_001
REQUESTS = {
    "mix": lambda x, nodes: Mix(x),
    "mean": lambda x, nodes: Mean(x),
    "weighted": lambda x, nodes: Mean(x, torch.from_numpy(nodes + 1.0)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("size", [2, 5])
def test_long_rows_have_the_bits_of_one_process(name, size):
    """The rows stay unchanged, and a sum sends no more than a ring all-reduce."""
    topology = build(f"path:n={size}")
    rows = torch.from_numpy(np.random.default_rng(0).standard_normal((size, DIM)))

    def answer(transport):
        layout = Layout(topology, transport=transport)
        network = LocalNetwork(layout, [slice(0, layout.rows)], {"W": mixing_matrix(topology)}, Counts())
        x = rows[layout.nodes]
        (result,) = network.answer([REQUESTS[name](x, layout.nodes)])
        assert torch.equal(x, rows[layout.nodes])
        return result.expand_as(x), layout.transport.bytes_sent

    results, sent = zip(*in_ranks(size, answer), strict=True)
    assert torch.equal(torch.cat(results), answer(None)[0])
    if name != "mix":
        of_weights = 8 * size * (size - 1) if name == "weighted" else 0
        assert sum(sent) == 2 * (size - 1) * rows[0].nbytes + of_weights


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_large_model_has_the_bits_of_the_plain_steps(dtype, monkeypatch):
    """Neither the compiled loops of Adam nor the server's step in place change the result of DiLoCo."""

    def trained():
        torch.manual_seed(0)
        model = torch.nn.Linear(500, 333, dtype=dtype)
        inner = {"kind": "adamw", "weight_decay": 0.3, "beta1": 0.8, "epsilon": 1e-4}
        optimizer = fedsim.Optimizer(
            model, {"kind": "diloco", "lr": 0.03, "local_steps": 2, "optimiser": inner}, "server"
        )
        for inputs in torch.randn(7, 500, dtype=dtype):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        return model.weight

    fast = trained()
    monkeypatch.setattr("fedsim.algorithms.optimisers.LARGE", 10**9)
    monkeypatch.setattr("fedsim.algorithms.server_step.PART", 10**9)
    assert torch.equal(fast, trained())
