"""Compiled GRU layers."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.problems.networks.gru import CompiledGRU


def _results(layer: nn.GRU, x: torch.Tensor, start: torch.Tensor | None) -> list[torch.Tensor]:
    """Return outputs, last states, and the gradients of a loss that uses both."""
    output, last = layer(x, start)
    output = nn.functional.relu(output, inplace=True)
    loss = (output**2).sum() + last.sin().sum()
    return [output, last, *torch.autograd.grad(loss, [x, *layer.parameters()])]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"batch_first": True, "bidirectional": True, "num_layers": 2},
        {"num_layers": 2, "dropout": 0.5},
        {"bias": False},
    ],
    ids=str,
)
def test_compiled_layers_equal_those_of_torch(options):
    """Outputs, last states and gradients agree, also for layers that fall back to torch."""
    torch.manual_seed(0)
    layer = nn.GRU(3, 5, dtype=torch.float64, **options)
    x = torch.randn(4, 6, 3, dtype=torch.float64, requires_grad=True)
    batch, states = (4, 4) if options.get("batch_first") else (6, options.get("num_layers", 1))
    for start in (None, torch.randn(states, batch, 5, dtype=torch.float64)):
        torch.manual_seed(1)
        expected = _results(layer, x, start)
        torch.manual_seed(1)
        with CompiledGRU():
            results = _results(layer, x, start)
        torch.testing.assert_close(results, expected, rtol=1e-10, atol=1e-12)


def test_packed_sequences_use_torch():
    """Sequences of different lengths work as before."""
    layer, x = nn.GRU(3, 5), nn.utils.rnn.pack_sequence([torch.ones(4, 3), torch.ones(2, 3)])
    expected = layer(x)[0].data
    with CompiledGRU():
        assert torch.equal(layer(x)[0].data, expected)


@pytest.mark.slow
def test_gradients_of_gradients_equal_those_of_torch():
    """A model may use gradients of its layers, for example for a gradient penalty."""
    torch.manual_seed(0)
    layer = nn.GRU(3, 5, bidirectional=True, dtype=torch.float64)
    x = torch.randn(4, 6, 3, dtype=torch.float64, requires_grad=True)

    def penalty() -> list[torch.Tensor]:
        (slope,) = torch.autograd.grad(layer(x)[0].sum(), x, create_graph=True)
        return list(torch.autograd.grad((slope**2).sum(), [x, *layer.parameters()], allow_unused=True))

    expected = penalty()
    with CompiledGRU():
        torch.testing.assert_close(penalty(), expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("steps", [0, 4])
def test_invalid_arguments_have_the_error_of_torch(steps):
    """Empty sequences, and a first state of another data type, raise the same error as in torch."""
    layer, start = nn.GRU(3, 5, dtype=torch.float64), torch.zeros(1, 6, 5, dtype=torch.float32 if steps else None)
    x = torch.ones(steps, 6, 3, dtype=torch.float64)
    with pytest.raises(RuntimeError) as expected:
        layer(x, start)
    with CompiledGRU(), pytest.raises(RuntimeError) as error:
        layer(x, start)
    assert str(error.value) == str(expected.value)


class Classifier(nn.Module):
    """The last state of a GRU predicts the class."""

    def __init__(self) -> None:
        super().__init__()
        self.recurrent, self.last = nn.GRU(3, 5, batch_first=True), nn.Linear(5, 2)

    def forward(self, a: torch.Tensor) -> torch.Tensor:
        return self.last(self.recurrent(a)[1][0])


class Checkpointed(Classifier):
    """In training, the backward pass computes the layers again."""

    def forward(self, a: torch.Tensor) -> torch.Tensor:
        return checkpoint(super().forward, a, use_reentrant=False) if self.training else super().forward(a)


@pytest.mark.slow
def test_checkpointed_layers_use_torch():
    """Models with `torch.utils.checkpoint` have the same gradients as without."""
    gradients = []
    for kind in (Classifier, Checkpointed):
        torch.manual_seed(0)
        model, a, b = kind().double(), torch.randn(8, 7, 3), torch.arange(8) % 2
        problem = fedsim.Network(model, (a, b)).problem(2, 0, None)
        gradients.append(problem.gradient(problem.start(np.arange(2)), np.arange(2)))
    torch.testing.assert_close(*gradients)


@pytest.mark.slow
def test_runs_do_not_depend_on_the_block(tmp_path):
    """The digest of a run with a GRU is the same for any number of nodes that are computed together."""
    torch.manual_seed(0)
    model, a, b = Classifier().double(), torch.randn(40, 7, 3), torch.arange(40) % 2
    runs = [
        fedsim.run(
            topology={"kind": "ring", "n": 4},
            problem=fedsim.Network(model, (a, b)),
            algorithm={"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 5}},
            start={"kind": "problem"},
            schedule={"horizon": 3},
            engine={"block": block},
            folder=tmp_path / str(block),
        )
        for block in (1, 4)
    ]
    assert runs[0].facts["digest"] == runs[1].facts["digest"]
