"""Multi-layer perceptrons. Without hidden layers, they are softmax or linear regression."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch

from fedsim.problems.dense_per_record import Activation, Layer
from fedsim.problems.models.layers import ACTIVATIONS, Softplus


def mlp(
    features: int,
    outputs: int,
    hidden: Sequence[int],
    seed: int,
    activation: str = "tanh",
    initial: str = "normal",
) -> torch.nn.Sequential:
    """A multi-layer perceptron (`mlp`), or a single linear layer (`softmax`).

    The initial weights only depend on the seed.
    """
    generator = torch.Generator().manual_seed(seed)
    layers: list[torch.nn.Module] = []
    for inner, outer in pairwise([features, *hidden, outputs]):
        layers += [_linear_layer(inner, outer, initial, generator), ACTIVATIONS[activation]()]
    return torch.nn.Sequential(*layers[:-1])  # no activation follows the last layer


def _linear_layer(inputs: int, outputs: int, initial: str, generator: torch.Generator) -> torch.nn.Linear:
    """Return a float64 layer whose `normal` or `uniform` initial parameters come from the generator."""
    scale = inputs**-0.5
    if initial == "normal":
        weight = torch.randn(outputs, inputs, generator=generator, dtype=torch.float64) * scale
        # Biases start at 0. Their draws still advance the generator, so later weights depend on them.
        bias = torch.randn(outputs, generator=generator, dtype=torch.float64) * 0.0
    else:  # torch's default
        weight = (2 * torch.rand(outputs, inputs, generator=generator, dtype=torch.float64) - 1) * scale
        bias = (2 * torch.rand(outputs, generator=generator, dtype=torch.float64) - 1) * scale
    # torch's own initial values must not advance the global generator. The meta device would import SymPy.
    with torch.random.fork_rng(devices=[]):
        layer = torch.nn.Linear(inputs, outputs, device="cpu")
    layer.weight = torch.nn.Parameter(weight)
    layer.bias = torch.nn.Parameter(bias)
    return layer


def stack(model: torch.nn.Module) -> tuple[list[Layer], Activation] | None:
    """Recognise a multi-layer perceptron: return its stack of layers and its activation, or None otherwise.

    With this description, `fedsim.problems.dense_per_record` can compute the model's gradients for each record.
    """
    # Linear layers must alternate with activations, and a linear layer must come last.
    if not isinstance(model, torch.nn.Sequential) or len(model) % 2 == 0:
        return None
    linear: list[Any] = list(model)[::2]
    activation = _common_activation(list(model)[1::2])
    if activation is None or any(type(module) is not torch.nn.Linear for module in linear):
        return None
    layers = [Layer(module.in_features, module.out_features, bias=module.bias is not None) for module in linear]
    return layers, activation


def _common_activation(modules: list[torch.nn.Module]) -> Activation | None:
    """Return the name of the activation that all these modules are, or None if they differ or are unknown."""
    if not modules:
        return "none"
    names: dict[type, Activation] = {torch.nn.Tanh: "tanh", Softplus: "softplus"}
    kinds = {type(module) for module in modules}
    return names.get(kinds.pop()) if len(kinds) == 1 else None
