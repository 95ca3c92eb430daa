"""Compiled GRU layers. torch computes them with many small operations for every step of a sequence."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from fedsim.system.kernels import njit


class CompiledGRU(TorchFunctionMode):
    """Context manager in which `torch.nn.GRU` uses compiled code if its arguments allow it.

    It supports padded sequences on the CPU. The result equals that of torch up to rounding.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of torch."""
        if func is torch.gru and not kwargs and _supports(*args):
            return _gru(*args)
        return func(*args, **(kwargs or {}))


def _supports(x: torch.Tensor, *others: Any) -> bool:
    """Return whether the arguments of `torch.gru` are those of padded sequences without dropout."""
    # Packed sequences have other arguments.
    if len(others) != 8 or not isinstance(others[1], Sequence):
        return False
    start, _, has_biases, layers, dropout, training, _, _ = others
    if not has_biases or (layers > 1 and dropout > 0 and training):
        return False
    # torch reports an error for empty sequences and for different data types.
    is_valid = x.numel() > 0 and start.dtype == x.dtype
    return is_valid and x.device.type == "cpu" and x.dtype in (torch.float32, torch.float64)


def _gru(
    x: torch.Tensor,
    start: torch.Tensor,
    parameters: Sequence[torch.Tensor],
    _has_biases: bool,
    layers: int,
    _dropout: float,
    _training: bool,
    both_directions: bool,
    batch_first: bool,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the outputs and the last states, as `torch.gru` does."""
    if batch_first:
        x = x.transpose(0, 1)
    last_states = []
    directions = 2 if both_directions else 1
    for layer in range(layers):
        place = layer * directions
        forward = _states(x, start, parameters, place)
        last_states.append(forward[-1])
        if both_directions:
            backward = _states(x.flip(0), start, parameters, place + 1)
            last_states.append(backward[-1])
            x = torch.cat([forward, backward.flip(0)], dim=-1)
        else:
            x = forward
    if batch_first:
        x = x.transpose(0, 1)
    return x, torch.stack(last_states)


def _states(x: torch.Tensor, start: torch.Tensor, parameters: Sequence[torch.Tensor], place: int) -> torch.Tensor:
    """Return the states `[steps, batch, hidden]` of one direction of one layer. `place` numbers all of these."""
    input_weight, state_weight, input_bias, state_bias = parameters[4 * place : 4 * place + 4]
    gate_inputs = torch.nn.functional.linear(x, input_weight, input_bias)
    return _Recurrence.apply(gate_inputs, start[place], state_weight, state_bias)


class _Recurrence(torch.autograd.Function):
    """States `[steps, batch, hidden]` of a layer, given its inputs `[steps, batch, 3 hidden]` to the three gates."""

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, start: torch.Tensor, w: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        steps = len(inputs)
        batch, hidden = start.shape
        states = inputs.new_empty(steps + 1, batch, hidden)
        # For each step, `gates` has r, z, n and the recurrent part of n side by side.
        gates = inputs.new_empty(steps, batch, 4 * hidden)
        states[0] = start
        _forward(*(part.detach().numpy() for part in (inputs.contiguous(), w.contiguous(), b, states, gates)))
        ctx.save_for_backward(inputs, start, w, b, states, gates)
        # Modules may change the output in place, for example by `nn.ReLU(inplace=True)`.
        return states[1:].clone()

    @staticmethod
    def backward(ctx: Any, slopes: torch.Tensor) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        *arguments, states, gates = ctx.saved_tensors
        # With `create_graph=True`, the gradients must be differentiable, too.
        if torch.is_grad_enabled():
            return _differentiable(arguments, slopes, ctx.needs_input_grad)
        w = arguments[2]
        steps, batch, hidden = slopes.shape
        input_slopes, product_slopes = (slopes.new_empty(steps, batch, 3 * hidden) for _ in range(2))
        start_slopes = slopes.new_zeros(batch, hidden)
        parts = slopes.contiguous(), w.contiguous(), states, gates, input_slopes, product_slopes, start_slopes
        _backward(*(part.detach().numpy() for part in parts))
        # The products are `state @ w.T + b`, so their gradients give those of w and b.
        flat = product_slopes.view(-1, 3 * hidden)
        return input_slopes, start_slopes, flat.T @ states[:-1].reshape(-1, hidden), flat.sum(dim=0)


def _differentiable(
    arguments: Sequence[torch.Tensor], slopes: torch.Tensor, needed: Sequence[bool]
) -> tuple[torch.Tensor | None, ...]:
    """Return the needed gradients of `_Recurrence`, computed with operations of torch, which have gradients as well."""
    inputs, state, w, b = arguments
    states = []
    for gate_inputs in inputs:
        # r is the reset gate, z the update gate, and n the candidate for the new state.
        r, z, n = gate_inputs.chunk(3, dim=-1)
        state_r, state_z, state_n = torch.nn.functional.linear(state, w, b).chunk(3, dim=-1)
        n = torch.tanh(n + torch.sigmoid(r + state_r) * state_n)
        state = n + torch.sigmoid(z + state_z) * (state - n)
        states.append(state)
    wanted = [argument for argument, is_needed in zip(arguments, needed, strict=True) if is_needed]
    gradients = iter(torch.autograd.grad(torch.stack(states), wanted, slopes, create_graph=True))
    return tuple(next(gradients) if is_needed else None for is_needed in needed)


@njit(cache=True, error_model="numpy")
def _forward(inputs, w, b, states, gates):  # pragma: no cover - compiled
    """Write the states `[steps + 1, batch, hidden]`, and the gates r, z, n and the recurrent part of n."""
    steps, batch, wide = inputs.shape
    hidden = wide // 3
    products = np.empty((batch, wide), inputs.dtype)
    for t in range(steps):
        np.dot(states[t], w.T, products)
        for row in range(batch):
            from_input = inputs[t, row]
            from_state = products[row]
            gate = gates[t, row]
            before = states[t, row]
            after = states[t + 1, row]
            # The gates r and z.
            for i in range(2 * hidden):
                gate[i] = 1.0 / (1.0 + math.exp(-(from_input[i] + from_state[i] + b[i])))
            # The candidate n, with its recurrent part q, and the new state.
            for i in range(hidden):
                q = from_state[2 * hidden + i] + b[2 * hidden + i]
                gate[3 * hidden + i] = q
                n = math.tanh(from_input[2 * hidden + i] + gate[i] * q)
                gate[2 * hidden + i] = n
                after[i] = n + gate[hidden + i] * (before[i] - n)


@njit(cache=True, error_model="numpy")
def _backward(slopes, w, states, gates, of_inputs, of_products, of_state):  # pragma: no cover - compiled
    """Write the gradients with respect to inputs, products with the recurrent weights, and the first state."""
    steps, batch, hidden = slopes.shape
    # `of_state` carries the gradient with respect to the state from each step to the one before.
    of_recurrence = np.empty((batch, hidden), slopes.dtype)
    for t in range(steps - 1, -1, -1):
        for row in range(batch):
            _backward_through_gates(
                gates[t, row], states[t, row], slopes[t, row], of_inputs[t, row], of_products[t, row], of_state[row]
            )
        np.dot(of_products[t], w, of_recurrence)
        of_state += of_recurrence


@njit(cache=True, error_model="numpy", inline="always")
def _backward_through_gates(gate, old_state, slope, of_input, of_product, of_state):  # pragma: no cover - compiled
    """Write the gradients of one GRU step of one sequence. `of_state` passes from the new state to the old one."""
    hidden = len(old_state)
    for i in range(hidden):
        # r is the reset gate, z the update gate, n the candidate for the new state, and q its recurrent part.
        r = gate[i]
        z = gate[hidden + i]
        n = gate[2 * hidden + i]
        q = gate[3 * hidden + i]
        of_new_state = of_state[i] + slope[i]
        # These are the gradients with respect to the arguments of tanh and of the two sigmoids.
        of_n = of_new_state * (1 - z) * (1 - n * n)
        of_r = of_n * q * r * (1 - r)
        of_z = of_new_state * (old_state[i] - n) * z * (1 - z)
        of_input[i] = of_product[i] = of_r
        of_input[hidden + i] = of_product[hidden + i] = of_z
        of_input[2 * hidden + i] = of_n
        of_product[2 * hidden + i] = of_n * r
        of_state[i] = of_new_state * z
