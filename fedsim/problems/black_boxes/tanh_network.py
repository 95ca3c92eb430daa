"""A small network with tanh layers, which is trained once for the attack and metric problems."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray


def count(widths: tuple[int, ...]) -> int:
    """Return the number of weights and biases of layers of these widths."""
    return sum((n_inputs + 1) * n_outputs for n_inputs, n_outputs in pairwise(widths))


def logits(weights: torch.Tensor, widths: tuple[int, ...], inputs: torch.Tensor) -> torch.Tensor:
    """Return the outputs `[records, classes]` of one network with the flat weights `[count(widths)]`."""
    hidden = inputs
    for layer, (matrix, bias) in enumerate(_matrices_and_biases(weights, widths)):
        # tanh comes between the layers, so it applies neither to the inputs nor to the final outputs.
        if layer > 0:
            hidden = torch.tanh(hidden)
        hidden = torch.addmm(bias, hidden, matrix)
    return hidden


def _matrices_and_biases(weights: torch.Tensor, widths: tuple[int, ...]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield each layer's matrix `[n_inputs, n_outputs]` and bias `[n_outputs]`, as stored in the flat `weights`."""
    start = 0
    for n_inputs, n_outputs in pairwise(widths):
        bias_start = start + n_inputs * n_outputs
        end = bias_start + n_outputs
        yield weights[start:bias_start].view(n_inputs, n_outputs), weights[bias_start:end]
        start = end


def _random_weights(widths: tuple[int, ...], rng: np.random.Generator) -> NDArray[np.float64]:
    """Return flat initial weights. Each layer has a normal matrix of variance `1 / n_inputs`, and then biases of 0."""
    pieces = []
    for n_inputs, n_outputs in pairwise(widths):
        pieces.append(rng.standard_normal(n_inputs * n_outputs) / np.sqrt(n_inputs))
        pieces.append(np.zeros(n_outputs))
    return np.concatenate(pieces)


def trained(
    widths: tuple[int, ...],
    inputs: NDArray[np.float64],
    labels: NDArray[np.int64],
    rng: np.random.Generator,
    l2: float,
    iterations: int,
) -> torch.Tensor:
    """Return weights that minimise the cross-entropy with `labels [records]` plus `(l2/2) ||w||^2`.

    L-BFGS starts from random weights.
    """
    from scipy.optimize import minimize

    features = torch.from_numpy(np.ascontiguousarray(inputs))
    classes = torch.from_numpy(labels)
    initial_weights = _random_weights(widths, rng)

    def loss_and_gradient(flat: NDArray[np.float64]) -> tuple[float, NDArray[np.float64]]:
        w = torch.from_numpy(flat.copy()).requires_grad_()
        value = torch.nn.functional.cross_entropy(logits(w, widths, features), classes) + 0.5 * l2 * (w * w).sum()
        return float(value.detach()), torch.autograd.grad(value, w)[0].numpy()

    solution = minimize(
        loss_and_gradient, initial_weights, jac=True, method="L-BFGS-B", options={"maxiter": iterations}
    )
    return torch.from_numpy(np.ascontiguousarray(solution.x))
