"""A small network with tanh layers, which is trained once for the attack and metric problems."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray


def count(widths: tuple[int, ...]) -> int:
    """Return the number of weights and biases of layers of these widths."""
    return sum((inner + 1) * outer for inner, outer in pairwise(widths))


def logits(weights: torch.Tensor, widths: tuple[int, ...], inputs: torch.Tensor) -> torch.Tensor:
    """Return the outputs `[records, classes]` of one network with the flat weights `[count(widths)]`."""
    # Layer by layer, `weights` has the matrix `[n_inputs, n_outputs]` and then the bias `[n_outputs]`.
    hidden, start = inputs, 0
    for layer, (n_inputs, n_outputs) in enumerate(pairwise(widths)):
        matrix = weights[start : start + n_inputs * n_outputs].view(n_inputs, n_outputs)
        bias = weights[start + n_inputs * n_outputs : start + (n_inputs + 1) * n_outputs]
        start += (n_inputs + 1) * n_outputs
        hidden = torch.addmm(bias, hidden if layer == 0 else torch.tanh(hidden), matrix)
    return hidden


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
    initial_weights = np.concatenate(
        [
            np.r_[rng.standard_normal(inner * outer) / np.sqrt(inner), np.zeros(outer)]
            for inner, outer in pairwise(widths)
        ]
    )

    def objective(flat: NDArray[np.float64]) -> tuple[float, NDArray[np.float64]]:
        w = torch.from_numpy(flat.copy()).requires_grad_()
        value = torch.nn.functional.cross_entropy(logits(w, widths, features), classes) + 0.5 * l2 * (w * w).sum()
        return float(value.detach()), torch.autograd.grad(value, w)[0].numpy()

    solution = minimize(objective, initial_weights, jac=True, method="L-BFGS-B", options={"maxiter": iterations})
    return torch.from_numpy(np.ascontiguousarray(solution.x))
