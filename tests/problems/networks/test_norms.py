"""Networks with norms: their penalty, and batch norm in a compiled module."""

from pathlib import Path

import pytest
import torch
from torch import nn

import fedsim
from fedsim.results.migrations import with_defaults_of
from fedsim.scenario.provided_objects import Provided

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(32) % 2


def normed():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bias", "norms", "n_exempt"), [(True, None, 0), (True, False, 8), (False, True, 18), (False, False, 26)]
)
def test_each_key_of_the_penalty_counts(bias, norms, n_exempt):
    """The network has 18 biases, and 8 scales of its norm."""
    problem = fedsim.Network(normed(), (X, Y), l2=1.0, penalise_bias=bias, penalise_norms=norms).problem(2, 0, Path())
    assert (problem.regular_gradient(torch.ones(1, problem.dim)) == 0).sum() == n_exempt


def test_a_stored_run_keeps_the_penalty_on_its_norms():
    """In format 3, `penalise_norms: false` changed nothing."""
    section = {"kind": "module", "l2": 0.1, "penalise_norms": False}
    assert "penalise_norms" not in with_defaults_of(3, {"problem": section}, Path())["problem"]
    network = Provided(fedsim.Network(normed(), (X, Y), penalise_norms=False))
    assert with_defaults_of(3, {"problem": network}, Path())["problem_defaults"]["penalise_norms"] is None


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_compiled_module_with_batch_norm_trains_like_its_original(tmp_path):
    """The trials of side effects run without the compiler."""
    sections = {"topology": {"kind": "ring", "n": 3}, "schedule": {"horizon": 3}, "record": {"metrics": ["loss"]}}
    sections["algorithm"] = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 4}}
    plain, compiled = (
        fedsim.run(sections, problem=fedsim.Network(model, (X, Y)), folder=tmp_path / str(k)).column("loss")
        for k, model in enumerate([normed(), torch.compile(normed(), backend="aot_eager")])
    )
    assert compiled == pytest.approx(plain, rel=1e-5)
    assert plain[-1] != plain[0]
