"""Multi-layer perceptrons. Without hidden layers, they are softmax or linear regression."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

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

    In scenarios, the keys `hidden`, `activation` and `initial` of the problem describe the layers. The initial weights
    only depend on `seed`. Global generators are not used.
    """
    layers: list[torch.nn.Module] = []
    for inner, outer in pairwise([features, *hidden, outputs]):
        layers += [torch.nn.Linear(inner, outer, device="meta", dtype=torch.float64), ACTIVATIONS[activation]()]
    generator = torch.Generator().manual_seed(seed)
    # Give the linear layers on the meta device new parameters. `to_empty` would import much of torch's compiler.
    for layer in layers[::2]:
        inputs = layer.get_parameter("weight").shape[1]
        for name, p in list(layer.named_parameters()):
            if initial == "normal":  # weights with the variance 1/inputs, and biases of 0
                values = torch.randn(p.shape, generator=generator, dtype=p.dtype) * (
                    inputs**-0.5 if p.ndim > 1 else 0.0
                )
            else:  # torch's default
                values = (2 * torch.rand(p.shape, generator=generator, dtype=p.dtype) - 1) * inputs**-0.5
            setattr(layer, name, torch.nn.Parameter(values))
    return torch.nn.Sequential(*layers[:-1])


def stack(model: torch.nn.Module) -> tuple[list[Layer], Activation] | None:
    """Return the layers and the activation of a multi-layer perceptron, or None for other models.

    `fedsim.problems.dense_per_record` computes gradients and other quantities of such models.
    """
    if not isinstance(model, torch.nn.Sequential):
        return None
    # Linear layers must alternate with one known kind of activation, and a linear layer must come last.
    linear = list(model)[::2]
    activations = list(model)[1::2]
    kinds = {type(layer) for layer in activations}
    names: dict[type, Activation] = {torch.nn.Tanh: "tanh", Softplus: "softplus"}
    if len(kinds) > 1 or not kinds <= set(names) or len(linear) != len(activations) + 1:
        return None
    layers = []
    for module in linear:
        if type(module) is not torch.nn.Linear:
            return None
        layers.append(Layer(module.in_features, module.out_features, module.bias is not None))
    activation = names[kinds.pop()] if kinds else "none"
    return layers, activation
