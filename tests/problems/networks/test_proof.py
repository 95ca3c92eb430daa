"""Only the structure of a model permits shortcuts, and a trial can only veto them."""

import cProfile
import math
import signal
import time
from pathlib import Path

import pytest
import torch
from problems.networks.user_models import Net
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.problems.networks import proof, row_gradients
from fedsim.problems.networks.proof import why_unproved

LOG = []
SETTINGS = {"scale": 1.0}


def net(forward):
    layers = {"a": nn.Linear(4, 4), "blocks": nn.ModuleList([nn.Linear(4, 4), nn.ReLU()])}
    return Net(forward, **layers, gru=nn.GRU(2, 2, batch_first=True), steps=nn.GRU(2, 2))


def caught(m, x):
    try:
        return m.a(x) * (2 if x.max() > 9 else 1)
    except Exception:
        return m.a(x)


PROVED = {
    "residual": lambda m, x: x + F.gelu(m.a(x)) / math.sqrt(2),
    "views": lambda m, x: m.a(x.view(len(x), 2, 2).transpose(1, 2).reshape(x.size(0), -1)),
    "comprehension": lambda m, x: torch.cat([block(x) for block in m.blocks], dim=1),
    "mode": lambda m, x: F.dropout(m.a(x), 0.5, m.training).log_softmax(-1),
    "pooled": lambda m, x: F.max_pool1d(torch.relu(m.a(x))[:, None], 2).flatten(1),
    "recurrent": lambda m, x: m.gru(x.view(-1, 2, 2))[0][:, -1],
}
UNPROVED = {
    "centred": lambda m, x: m.a(x - x.mean(0)),
    "softmax": lambda m, x: m.a(x).softmax(-2),
    "count": lambda m, x: m.a(x) / len(x),
    "large batch": lambda m, x: m.a(x) * (2 if len(x) > 99 else 1),
    "first records": lambda m, x: m.a(x.split(99)[0]),
    "first numbers": lambda m, x: m.a(x).sum(1)[..., :99],
    "records as steps": lambda m, x: m.steps(x.view(-1, 2, 2))[0],
    "in evaluation": lambda m, x: m.a(x if m.training else x - x.mean(0)),
    "rare value": lambda m, x: m.a(x) * (2 if x.max() > 9 else 1),
    "caught": caught,
    "type": lambda m, x: m.a(x - x.mean(0) if torch.is_tensor(x) else x),
    "gradient mode": lambda m, x: m.a(x if torch.is_grad_enabled() else x - x.mean(0)),
    "setting": lambda m, x: m.a(x) * SETTINGS["scale"],
    "clock": lambda m, x: m.a(x) * time.time(),
    "log": lambda m, x: LOG.append(x) or m.a(x),
    "checkpoint": lambda m, x: checkpoint(m.a, x, use_reentrant=False),
    "threads": lambda m, x: m.a(x) * torch.get_num_threads(),
    "chance": lambda m, x: m.a(x) if torch.rand(()) < 2 else x,
}


@pytest.mark.parametrize("name", [*PROVED, *UNPROVED])
def test_the_proof_accepts_exactly_the_models_that_keep_records_apart(name):
    """It uses no value of a record, and leaves nothing in the user's variables."""
    reason = why_unproved(net((PROVED | UNPROVED)[name]), torch.zeros(1, 4))
    assert (reason is None) == (name in PROVED), reason
    assert not LOG
    assert "len" not in globals()


@pytest.mark.slow
def test_a_veto_falls_back_to_the_plain_loop(monkeypatch):
    """The facts say why, and a note names the price."""
    records = torch.randn(12, 4), torch.arange(12) % 3
    made = lambda: fedsim.Network(nn.Linear(4, 3), records).problem(2, 0, Path())
    assert made().facts()["rows"].startswith("together")
    right_terms = row_gradients.RowGradients.terms
    monkeypatch.setattr(row_gradients.RowGradients, "terms", lambda *given: (2 * t for t in right_terms(*given)))
    assert "plain loop: a shortcut gives other gradients" in made().facts()["rows"]
    assert "six times slower" in made().notes[-1]


def test_a_profiler_does_not_change_the_proof():
    """The shortcuts, and thus the digest, are those of a run without it, and the profiler keeps recording."""
    profiler = cProfile.Profile()
    assert profiler.runcall(why_unproved, net(lambda m, x: m.a(x).tanh()), torch.zeros(1, 4)) is None
    assert "_why_graph_may_mix_records" in {getattr(entry.code, "co_name", "") for entry in profiler.getstats()}


def test_a_signal_during_the_trace_does_not_change_the_proof(monkeypatch):
    """The handler of a script is no part of its model."""
    received = {}

    def handler(number, frame):
        received["signal"] = number

    # This function claims to belong to fedsim, so that only the handler is the user's code.
    scope = {"__name__": "fedsim", "signal": signal, "is_leaf_module": proof._Tracer.is_leaf_module}
    with_signal = eval("lambda *given: signal.raise_signal(signal.SIGTERM) or is_leaf_module(*given)", scope)
    monkeypatch.setattr(proof._Tracer, "is_leaf_module", with_signal)
    before = signal.signal(signal.SIGTERM, handler)
    try:
        reason = why_unproved(net(lambda m, x: m.a(x).tanh()), torch.zeros(1, 4))
    finally:
        signal.signal(signal.SIGTERM, before)
    assert received == {"signal": signal.SIGTERM}
    assert reason is None
