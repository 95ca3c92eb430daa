"""Which runs on a GPU use TF32."""

from pathlib import Path

import pytest

from fedsim.errors import InputError
from fedsim.results.migrations import with_defaults_of
from fedsim.scenario.load import load_study

SECTIONS = {
    "topology": {"kind": "server", "n": 3},
    "problem": {"kind": "module", "model": "mlp", "data": {"kind": "iris"}},
    "algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1},
    "schedule": {"horizon": 2},
    "engine": {"device": "cuda"},
}
PRIVATE = {"privacy": {"epsilon": 3, "delta": 1e-5}}


def scenario(sections, *overrides):
    return load_study(sections, overrides=overrides).runs[0]


def test_only_new_runs_without_privacy_use_tf32():
    """One key restores the full precision, and a sweep does not take such a run for the other."""
    assert scenario(SECTIONS).uses_tf32
    assert not scenario(SECTIONS | PRIVATE).uses_tf32
    assert not scenario(SECTIONS, "engine.tf32=false").uses_tf32
    assert scenario(SECTIONS, "engine.tf32=false").key() != scenario(SECTIONS).key()
    assert with_defaults_of(2, SECTIONS, Path())["engine"] == {"device": "cuda", "tf32": False}


def test_a_private_run_refuses_tf32():
    """The key would otherwise be ignored."""
    with pytest.raises(InputError, match=r"engine\.tf32: got true, but clipping needs"):
        scenario(SECTIONS | PRIVATE, "engine.tf32=true")
