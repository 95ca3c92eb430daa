"""FedNL reports Hessians that exceed the memory before it computes them."""

import pytest

import fedsim
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

SCENARIO = {
    "topology": {"kind": "server", "n": 4},
    "problem": {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 3, "dim": 41}},
    "algorithm": {"kind": "fednl"},
    "schedule": {"horizon": 1},
}


def test_hessians_beyond_the_memory_are_an_error(monkeypatch):
    """Four matrices of 41 x 41 doubles must fit."""
    monkeypatch.setattr("fedsim.algorithms.fednl.memory", lambda: 4 * 41**2 * 8)
    prepare(load_study(SCENARIO).runs[0])
    monkeypatch.setattr("fedsim.algorithms.fednl.memory", lambda: 4 * 41**2 * 8 - 1)
    with pytest.raises(fedsim.InputError, match=r"fednl needs 5\.01e-05 GiB for 4 Hessians of 41 parameters"):
        prepare(load_study(SCENARIO).runs[0])
