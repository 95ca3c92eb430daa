"""Mixed precision, and large batches, against plain torch loops."""

from unittest.mock import Mock

import pytest
import torch
from support.language import Tied, texts
from torch import nn

import fedsim
from fedsim.errors import InputError, Unsupported
from fedsim.problems.networks import loop


def plain_gradient(model, inputs, labels, dtype=None):
    """Return the flat gradient as a torch loop computes it."""
    with torch.autocast("cpu", dtype or torch.bfloat16, enabled=dtype is not None):
        loss = nn.functional.cross_entropy(model(**inputs).logits.flatten(0, 1).float(), labels.flatten())
    slopes = torch.autograd.grad(loss, list(model.parameters()), allow_unused=True, materialize_grads=True)
    return torch.cat([slope.reshape(-1) for slope in slopes])


@pytest.mark.slow
@pytest.mark.parametrize("large", [1, 1 << 20])
def test_gradients_with_mixed_precision_are_those_of_a_torch_loop(large, monkeypatch):
    """Parameters and gradients are float32, and products bfloat16. Large models give the same bits as small ones."""
    monkeypatch.setattr(loop, "MANY_PARAMETERS", large)
    model, (inputs, labels) = Tied(), texts()
    problem = fedsim.Network(model, (inputs, labels), mixed_precision=torch.bfloat16).problem(1, 0, None)
    x, nodes = problem.initial[None], problem.parts[0]
    found = problem.gradient(x, [0])[0]
    here = {name: value[nodes] for name, value in inputs.items()}
    expected = plain_gradient(model, here, labels[nodes], torch.bfloat16)
    exact = plain_gradient(model, here, labels[nodes])
    assert found.dtype == x.dtype == torch.float32
    assert torch.allclose(found, expected, atol=1e-6)
    assert 1e-5 < (found - exact).abs().max() < 1e-2
    assert problem.facts()["mixed_precision"] == "bfloat16"


def test_a_large_batch_is_computed_in_parts_that_fit_into_the_memory(monkeypatch):
    """Gradients of the parts are accumulated: the sum is the gradient of the whole batch, and rows stay apart."""
    model, (inputs, labels) = Tied(), texts()
    problem = fedsim.Network(model, (inputs, labels)).problem(1, 0, None)
    x, nodes = problem.initial[None], problem.parts[0]
    whole = plain_gradient(model, {name: value[nodes] for name, value in inputs.items()}, labels[nodes])
    monkeypatch.setattr(problem._gradient_engine, "max_batch_size", 5)
    step = problem._gradient_engine.step
    monkeypatch.setattr(
        problem._gradient_engine, "step", Mock(wraps=step, is_mean_over_records=True, joins_parts=False)
    )
    for large in (1, 1 << 20):
        monkeypatch.setattr(loop, "MANY_PARAMETERS", large)
        assert torch.allclose(problem.gradient(x, [0])[0], whole, atol=1e-7)
    assert [len(call.args[1]) for call in problem._gradient_engine.step.call_args_list[:3]] == [5, 5, 2]


@pytest.mark.slow
def test_mixed_precision_is_refused_where_it_does_not_work(tmp_path):
    """Other parameters, differences of function values, and gradients of single records need more precision."""
    server = {"kind": "server", "n": 2}

    def run(section, **options):
        network = fedsim.Network(Tied(), texts(), **{"mixed_precision": "bfloat16", **options})
        fedsim.run(topology=server, problem=network, algorithm=section, schedule={"horizon": 1}, folder=tmp_path / "r")

    adam = {"kind": "adam", "step": 0.1}
    with pytest.raises(
        InputError, match=r"mixed_precision: .* needs parameters in float32, but they are float64\. Set"
    ):
        run({"kind": "fedavg", "optimiser": adam}, dtype="float64")
    with pytest.raises(InputError, match="mixed_precision: fedzo uses differences of function values"):
        run({"kind": "fedzo", "optimiser": adam})
    with pytest.raises(Unsupported, match=r"mixed_precision: gradients of single records need"):
        fedsim.Network(Tied(), texts(), mixed_precision="bfloat16").problem(1, 0, None).per_record()
    with pytest.raises(InputError, match=r"Network\.mixed_precision: "):
        run({"kind": "fedavg", "optimiser": adam}, mixed_precision="float8")
