"""Per-record gradients of linear layers, from the inputs and output gradients of each layer ("ghost" norms).

For a single record, the gradient of a layer is `s a'`, where a is the input of the layer (with a 1 for the bias) and s
the gradient of its output. The difference of two such gradients is `u a' + s_ w'` with `u = s - s_` and `w = a - a_`.
Its squared norm is

    ||u a' + s_ w'||^2 = ||u||^2 ||a||^2 + ||s_||^2 ||w||^2 + 2 (u . s_)(a . w),

which does not suffer from cancellation when the two points are close. An expansion into three norms of gradients could
be too small in float32, and a record could exceed its radius (a stable variant of Murata & Suzuki, ICML 2023). If the
two parts cancel each other, no order of summation helps. Norms of differences are therefore increased by the possible
rounding error. All norms are summed in double precision.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.per_record import Gradients, Signals

ROUNDING = 4
SUMMING = 1e-14
"""Bounds for the rounding error of a difference whose two parts cancel each other.

`ROUNDING` is the number of roundings in an entry of the sum (u, w, a product, and the sum), in units of the last bit.
`SUMMING` is the relative error of summing squares in double precision.
"""

Activation = Literal["tanh", "softplus", "none"]
OutputGradient = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


@dataclass(frozen=True)
class Layer:
    """A linear layer with `outputs x inputs` weights, optionally followed by `outputs` biases."""

    inputs: int
    outputs: int
    bias: bool = True

    @property
    def size(self) -> int:
        """Number of parameters."""
        return self.outputs * (self.inputs + self.bias)


@dataclass(frozen=True)
class LayerSignals:
    """One layer's inputs `a [m, inputs]` and output gradients `s [m, outputs]`."""

    a: torch.Tensor
    s: torch.Tensor


class DenseSignals(Gradients):
    """Per-record gradients `s a'` of every layer. Each layer is a group."""

    def __init__(self, layers: Sequence[Layer], parts: Sequence[LayerSignals]) -> None:
        self.layers = layers
        self.parts = parts

    def squared_norms(self) -> torch.Tensor:
        pairs = zip(self.layers, self.parts, strict=True)
        return torch.stack([_square(p.s) * (_square(p.a) + layer.bias) for layer, p in pairs], dim=1)

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        """Return the weighted sum `[dim]`: one matrix product per layer."""
        sums = []
        for group, (layer, p) in enumerate(zip(self.layers, self.parts, strict=True)):
            # `p.s [m, outputs]` are the output gradients, `p.a [m, inputs]` the inputs, and `weights` is [m, layers].
            s = p.s * weights[:, group, None].to(p.s.dtype)
            sums.append((s.T @ p.a).reshape(-1))
            if layer.bias:
                sums.append(s.sum(dim=0))
        return torch.cat(sums)

    def scaled(self, factors: torch.Tensor) -> DenseSignals:
        scaled = [LayerSignals(p.a, p.s * factors[:, group, None].to(p.s.dtype)) for group, p in enumerate(self.parts)]
        return DenseSignals(self.layers, scaled)

    def minus(self, other: DenseSignals) -> DenseDifference:
        return DenseDifference(self, other)


class DenseDifference(Signals):
    """Differences `u a' + s_ w'` of every layer. In the first layer, `w` is zero and omitted."""

    def __init__(self, new: DenseSignals, old: DenseSignals) -> None:
        self.layers = new.layers
        # Each layer has (u, a, s_, w): the change of the output gradient, the new input, the old output gradient,
        # and the change of the input.
        self._parts = [
            (p.s - q.s, p.a, q.s, p.a - q.a if place else None)  # the first layer's input is the record itself
            for place, (p, q) in enumerate(zip(new.parts, old.parts, strict=True))
        ]

    def squared_norms(self) -> torch.Tensor:
        """Return upper bounds `[m, layers]` for the squared norms of the terms that `sum` adds, including rounding."""
        bounds = []
        for layer, (u, a, s_, w) in zip(self.layers, self._parts, strict=True):
            # `|u a' + s_ w'|^2` is the sum of both squared norms and a mixed term. A bias is an input of 1.
            first = _square(u) * (_square(a) + layer.bias)
            if w is None:
                bounds.append(first)
                continue
            second = _square(s_) * _square(w)
            # The mixed term can cancel the others, so the bound allows for rounding in proportion to their sizes.
            square = first + second + 2 * _inner(u, s_) * _inner(a, w) + SUMMING * (first + second)
            rounding_error = ROUNDING * torch.finfo(u.dtype).eps * (first.sqrt() + second.sqrt())
            bounds.append((square.clamp(min=0).sqrt() + rounding_error).square())
        return torch.stack(bounds, dim=1)

    def sum(self, weights: torch.Tensor) -> torch.Tensor:
        """Return the weighted sum `[dim]`: at most two matrix products per layer."""
        sums = []
        for group, (layer, (u, a, s_, w)) in enumerate(zip(self.layers, self._parts, strict=True)):
            layer_weights = weights[:, group, None].to(u.dtype)
            weighted_u = layer_weights * u
            total = weighted_u.T @ a
            if w is not None:
                total = total + (layer_weights * s_).T @ w
            sums.append(total.reshape(-1))
            if layer.bias:
                sums.append(weighted_u.sum(dim=0))
        return torch.cat(sums)


class DenseRecords:
    """Per-record gradients of `layers` with an activation between them.

    Args:
        records: `(node, record numbers) -> (features [m, inputs], labels [m])`.
        output_gradient: gradient of the loss with respect to the output of the last layer, `[m, outputs]`.
    """

    chunk = 1 << 16

    def __init__(
        self,
        layers: Sequence[Layer],
        activation: Activation,
        output_gradient: OutputGradient,
        records: Callable[[int, NDArray[np.int64]], tuple[torch.Tensor, torch.Tensor]],
    ) -> None:
        self.layers = tuple(layers)
        self._value, self._slope = ACTIVATIONS[activation]
        self._output_gradient = output_gradient
        self._records = records

    def at(self, node: int, records: NDArray[np.int64], x: torch.Tensor) -> DenseSignals:
        """Return the inputs and output gradients of every layer, from one forward and one backward pass."""
        features, labels = self._records(node, records)
        weights = self._weights(x)
        inputs = [features.to(x.dtype)]
        outputs = []
        for place, (weight, bias) in enumerate(weights):
            if bias is None:
                output = inputs[-1] @ weight.T
            else:
                output = torch.addmm(bias, inputs[-1], weight.T)
            outputs.append(output)
            if place + 1 < len(weights):
                inputs.append(self._value(output))
        signal = self._output_gradient(outputs[-1], labels)
        parts = [LayerSignals(inputs[-1], signal)]
        # Backpropagation, from the last hidden layer to the first one.
        for place in reversed(range(len(weights) - 1)):
            next_weight, _ = weights[place + 1]
            signal = (signal @ next_weight) * self._slope(outputs[place], inputs[place + 1])
            parts.append(LayerSignals(inputs[place], signal))
        return DenseSignals(self.layers, parts[::-1])

    def _weights(self, x: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor | None]]:
        """Return the weight matrix and the bias of each layer, as views of x."""
        by_layer = []
        for layer, part in zip(self.layers, x.split([layer.size for layer in self.layers]), strict=True):
            weight, bias = part.split([layer.outputs * layer.inputs, layer.size - layer.outputs * layer.inputs])
            by_layer.append((weight.reshape(layer.outputs, layer.inputs), bias if layer.bias else None))
        return by_layer


def softplus(z: torch.Tensor) -> torch.Tensor:
    """Return `log(1 + exp(z))`. It uses only functions whose rounding does not depend on the size of the call."""
    return z.clamp(min=0) + torch.log1p(torch.exp(-z.abs()))


def _softplus_slope(z: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    return 0.5 * (1 + torch.tanh(0.5 * z))


ACTIVATIONS: dict[str, tuple[Callable[..., torch.Tensor], Callable[..., torch.Tensor]]] = {
    "tanh": (torch.tanh, lambda z, value: 1 - value * value),
    "softplus": (softplus, _softplus_slope),
    "none": (lambda z: z, lambda z, value: torch.ones_like(z)),
}


def cross_entropy_slope(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return `softmax(output) - onehot(label)`."""
    p = torch.softmax(output, dim=1)
    p[torch.arange(len(label)), label] -= 1
    return p


def square_slope(output: torch.Tensor, label: torch.Tensor) -> torch.Tensor:
    """Return the slope of `(output - label)^2`."""
    return 2 * (output - label[:, None])


def logistic_slope(output: torch.Tensor, sign: torch.Tensor) -> torch.Tensor:
    """Return the slope of `log(1 + exp(-sign output))`."""
    y = sign[:, None]
    return -0.5 * y * (1 - torch.tanh(0.5 * y * output))


SLOPES: dict[str, OutputGradient] = {"cross_entropy": cross_entropy_slope, "mean_square": square_slope}


def _square(v: torch.Tensor) -> torch.Tensor:
    return torch.linalg.vector_norm(v, dim=1, dtype=torch.float64).square()


def _inner(v: torch.Tensor, w: torch.Tensor) -> torch.Tensor:
    return (v.double() * w.double()).sum(dim=1)
