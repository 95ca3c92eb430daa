"""The work before and after the rounds of a network does not grow with its nodes and records."""

from contextlib import nullcontext
from unittest import mock

import numpy as np
import pytest
import torch
from support.runs import prepared_run
from torch import nn

import fedsim
from fedsim.problems.networks.module import ModuleProblem
from fedsim.results.inputs import _outcome
from fedsim.runtime import probe

pytestmark = pytest.mark.slow


def sections(n, step=0.1, loss="mse_loss"):
    torch.manual_seed(0)
    x = torch.randn(6000, 4)
    return {
        "topology": {"kind": "server", "n": n},
        "problem": fedsim.Network(nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1)), (x, x[:, 0] + 0.5), loss=loss),
        "algorithm": {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": step}},
        "schedule": {"horizon": 2},
        "record": {"metrics": ["consensus"]},
    }


@pytest.mark.parametrize(("step", "has_grown"), [(0.1, False), (3.0, True)])
def test_the_verdict_reads_a_sample_with_one_model(step, has_grown, tmp_path):
    """It still finds a loss that has grown."""
    loss = mock.create_autospec(ModuleProblem.loss, side_effect=ModuleProblem.loss)
    with (
        mock.patch.object(ModuleProblem, "loss", loss),
        mock.patch("fedsim.runtime.inputs.probe", return_value={}),
        pytest.raises(fedsim.Diverged, match="loss grew") if has_grown else nullcontext(),
    ):
        fedsim.run(**sections(40, step), folder=tmp_path / "run")
    calls = [call.args[1:] for call in loss.call_args_list]
    assert {len(x) for x, _, _ in calls} == {1}
    assert sum(batch.indices.size for _, _, batch in calls) <= 3 * 16 * 64


def test_the_verdict_on_a_sample_includes_a_composite_term(tmp_path):
    """A run that lowers its loss has no note on growth."""
    x = np.random.default_rng(0).normal(size=(1200, 4))
    problem = {"kind": "module", "model": "mlp", "data": (x, x.argmax(1)), "composite": {"kind": "l1", "weight": 1e-4}}
    changes = {"topology": {"kind": "ring", "n": 3}, "problem": problem, "algorithm": {"kind": "dproxsgt", "eta": 0.1}}
    run = fedsim.run(**sections(3) | changes, folder=tmp_path / "run")
    assert not any("grew" in note for note in run.facts["notes"])


def test_a_large_network_is_probed_on_its_first_groups_of_nodes(monkeypatch):
    """They agree with those of a whole probe, which stored runs have."""
    whole = probe.probe(prepared_run(sections(40)))
    monkeypatch.setattr(probe, "MOST_BYTES_OF_NETWORK", 1)
    bounded = probe.probe(prepared_run(sections(40)))
    assert (whole["shape"][2], bounded["shape"][2]) == (32, 1)
    assert _outcome(whole, bounded) == "equal"
    assert _outcome(whole, probe.probe(prepared_run(sections(40, loss="l1_loss")))) == "differs"


@pytest.mark.parametrize("as_given", [np.asarray, torch.from_numpy])
def test_a_built_in_network_takes_images_as_arrays_as_from_an_archive(as_given, tmp_path):
    """Both runs have one digest."""
    rng = np.random.default_rng(0)
    images, labels = rng.normal(size=(16, 3, 8, 8)).astype(np.float32), rng.integers(4, size=16)
    np.savez(tmp_path / "images.npz", x=images, y=labels)
    archive = {"kind": "npz", "file": str(tmp_path / "images.npz"), "features": "x", "label": "y"}
    digests = {
        fedsim.run(
            topology={"kind": "ring", "n": 3},
            problem={"kind": "module", "model": "resnet", "arguments": {"depth": 1, "width": 2}, "data": data},
            algorithm={"kind": "decentralized_sgd", "eta": 0.1},
            schedule={"horizon": 1},
            folder=tmp_path / name,
        ).digest
        for name, data in {"archive": archive, "arrays": (as_given(images), as_given(labels))}.items()
    }
    assert len(digests) == 1
