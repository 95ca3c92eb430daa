"""`engine.gradient_seconds` slows down every kind of gradient."""

from contextlib import nullcontext

import pytest

import fedsim
from fedsim.engine.features.throttle import Throttle

SERVER = {"topology": {"kind": "server", "n": 4}}
RING = {"topology": {"kind": "ring", "n": 4}}
PRIVATE = {**SERVER, "privacy": {"epsilon": 3, "delta": 1e-5}}
CASES = {
    "clipped": {**PRIVATE, "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0}},
    "local problems": {**RING, "algorithm": {"kind": "admm"}},
    "dual": {**RING, "algorithm": {"kind": "msda"}},
    "Hessian products": {**SERVER, "algorithm": {"kind": "fednl"}},
}


@pytest.mark.parametrize("name", CASES)
def test_all_counted_gradients_are_slowed_down(name, monkeypatch, tmp_path):
    """Otherwise, a comparison of real times would favour some methods."""
    slowed = []
    monkeypatch.setattr(Throttle, "computing", lambda _, count: nullcontext(slowed.append(count)))
    problem = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 8, "dim": 3}}
    result = fedsim.run(
        CASES[name], problem=problem, schedule={"horizon": 2}, engine={"gradient_seconds": 0.2}, folder=tmp_path / "run"
    )
    counts = result.metrics.filter(["gradients", "dual_gradients", "hessian_products"]).iloc[-1]
    assert sum(slowed) == counts.sum() > 0
