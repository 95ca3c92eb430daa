"""Compiled GRU layers. torch computes them with many small operations for every step of a sequence.

With the recurrent weights w and biases b, and `product = state @ w.T + b`, a step is:

    r = sigmoid(input_r + product_r)             (reset gate)
    z = sigmoid(input_z + product_z)             (update gate)
    n = tanh(input_n + r * q), q = product_n     (candidate state)
    new_state = n + z * (state - n)

`inputs [steps, batch, 3 hidden]` are already multiplied by the input weights. They and the products have the blocks
r, z, n. The forward pass saves `gates [steps, batch, 4 hidden]`, with the blocks r, z, n, q, and `states [steps + 1,
batch, hidden]`, which start with the initial state.
"""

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


def _supports(x: torch.Tensor, *other_arguments: Any) -> bool:
    """Return whether the compiled code supports a call of `torch.gru` with these arguments.

    It needs padded sequences x, biases, no active dropout, and float32 or float64 on the CPU.
    """
    # `torch.gru` has two signatures, which differ in the second argument after x:
    # padded: x, initial_state, parameters, has_biases, n_layers, dropout, is_training, bidirectional, batch_first
    # packed: x, batch_sizes, initial_state, parameters, has_biases, n_layers, dropout, is_training, bidirectional
    is_padded_call = len(other_arguments) == 8 and isinstance(other_arguments[1], Sequence)
    if not is_padded_call:
        return False
    initial_state, _parameters, has_biases, n_layers, dropout, is_training, *_ = other_arguments
    has_active_dropout = n_layers > 1 and dropout > 0 and is_training
    if not has_biases or has_active_dropout:
        return False
    # torch reports an error for empty sequences and for different data types.
    is_valid = x.numel() > 0 and initial_state.dtype == x.dtype
    return is_valid and x.device.type == "cpu" and x.dtype in (torch.float32, torch.float64)


def _gru(
    x: torch.Tensor,
    initial_states: torch.Tensor,
    parameters: Sequence[torch.Tensor],
    _has_biases: bool,
    n_layers: int,
    _dropout: float,
    _training: bool,
    both_directions: bool,
    batch_first: bool,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the outputs and the last states, as `torch.gru` does."""

    def states_of(index: int, sequences: torch.Tensor) -> torch.Tensor:
        # torch lists four tensors for each direction of each layer.
        input_weight, state_weight, input_bias, state_bias = parameters[4 * index : 4 * index + 4]
        inputs = torch.nn.functional.linear(sequences, input_weight, input_bias)
        return _Recurrence.apply(inputs, initial_states[index], state_weight, state_bias)

    sequences = x.transpose(0, 1) if batch_first else x  # `[steps, batch, features]`; each layer replaces them
    last_states = []
    for layer in range(n_layers):
        index = 2 * layer if both_directions else layer
        forward_states = states_of(index, sequences)
        last_states.append(forward_states[-1])
        if both_directions:
            backward_states = states_of(index + 1, sequences.flip(0))
            last_states.append(backward_states[-1])
            sequences = torch.cat([forward_states, backward_states.flip(0)], dim=-1)
        else:
            sequences = forward_states
    outputs = sequences.transpose(0, 1) if batch_first else sequences
    return outputs, torch.stack(last_states)


class _Recurrence(torch.autograd.Function):
    """States `[steps, batch, hidden]` of one direction of a layer, from its inputs and its initial state."""

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, start: torch.Tensor, w: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        steps = len(inputs)
        batch, hidden = start.shape
        states = inputs.new_empty(steps + 1, batch, hidden)
        gates = inputs.new_empty(steps, batch, 4 * hidden)
        states[0] = start
        arguments = (inputs.contiguous(), w.contiguous(), b, states, gates)
        _forward(*(tensor.detach().numpy() for tensor in arguments))  # fills `states[1:]` and `gates`
        ctx.save_for_backward(inputs, start, w, b, states, gates)
        # Modules may change the output in place, for example by `nn.ReLU(inplace=True)`.
        return states[1:].clone()

    @staticmethod
    def backward(ctx: Any, grad_states: torch.Tensor) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        *arguments, states, gates = ctx.saved_tensors
        # With `create_graph=True`, the gradients must be differentiable, too.
        if torch.is_grad_enabled():
            return _differentiable_gradients(arguments, grad_states, ctx.needs_input_grad)
        _inputs, _initial_state, w, _b = arguments
        steps, batch, hidden = grad_states.shape
        grad_inputs = grad_states.new_empty(steps, batch, 3 * hidden)
        grad_products = grad_states.new_empty(steps, batch, 3 * hidden)
        grad_initial_state = grad_states.new_zeros(batch, hidden)
        read = grad_states.contiguous(), w.contiguous(), states, gates
        written = grad_inputs, grad_products, grad_initial_state
        _backward(*(tensor.detach().numpy() for tensor in (*read, *written)))
        flat_grad_products = grad_products.view(-1, 3 * hidden)
        grad_w = flat_grad_products.T @ states[:-1].reshape(-1, hidden)
        grad_b = flat_grad_products.sum(dim=0)
        return grad_inputs, grad_initial_state, grad_w, grad_b


def _differentiable_gradients(
    arguments: Sequence[torch.Tensor], slopes: torch.Tensor, needed: Sequence[bool]
) -> tuple[torch.Tensor | None, ...]:
    """Return the needed gradients of `_Recurrence` in a form that autograd can differentiate again.

    `slopes` are the gradients with respect to the states. An argument whose gradient is not `needed` gets None.
    """
    # Repeat the forward pass with operations of torch.
    inputs, state, w, b = arguments
    states = []
    for gate_inputs in inputs:
        input_r, input_z, input_n = gate_inputs.chunk(3, dim=-1)
        product_r, product_z, q = torch.nn.functional.linear(state, w, b).chunk(3, dim=-1)
        r = torch.sigmoid(input_r + product_r)
        n = torch.tanh(input_n + r * q)
        z = torch.sigmoid(input_z + product_z)
        state = n + z * (state - n)
        states.append(state)

    wanted = [argument for argument, is_needed in zip(arguments, needed, strict=True) if is_needed]
    gradients = iter(torch.autograd.grad(torch.stack(states), wanted, slopes, create_graph=True))
    return tuple(next(gradients) if is_needed else None for is_needed in needed)


@njit(cache=True, error_model="numpy")
def _forward(inputs, w, b, states, gates):  # pragma: no cover - compiled
    """Run a GRU layer from `states[0]`, and write the other `states` and the `gates`."""
    steps, batch, three_hidden = inputs.shape
    hidden = three_hidden // 3
    products = np.empty((batch, three_hidden), inputs.dtype)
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
            # `n = tanh(input + r q)`, and `after = n + z (before - n)`. r is `gate[i]`, and z is `gate[hidden + i]`.
            for i in range(hidden):
                q = from_state[2 * hidden + i] + b[2 * hidden + i]
                gate[3 * hidden + i] = q
                n = math.tanh(from_input[2 * hidden + i] + gate[i] * q)
                gate[2 * hidden + i] = n
                after[i] = n + gate[hidden + i] * (before[i] - n)


@njit(cache=True, error_model="numpy")
def _backward(grad_outputs, w, states, gates, grad_inputs, grad_products, grad_state):  # pragma: no cover - compiled
    """Backpropagate through a GRU layer with the recurrent weights w, and write the last three arguments.

    Args:
        grad_outputs: the gradients that reach the states from outside the layer, `[steps, batch, hidden]`.
        grad_inputs, grad_products: the gradients for the inputs and the products, `[steps, batch, 3 hidden]`.
        grad_state: the gradient that each step passes to the one before, `[batch, hidden]`. It starts at 0, and ends
            as that of the initial state.
    """
    steps, batch, hidden = grad_outputs.shape
    grad_through_weights = np.empty((batch, hidden), grad_outputs.dtype)
    for t in range(steps - 1, -1, -1):
        # The state before step t affects the next state in two ways: directly, and through the weights w.
        # First, replace `grad_state` by the gradient of the direct way.
        for row in range(batch):
            gate = gates[t, row]
            before = states[t, row]
            from_outside = grad_outputs[t, row]
            from_later = grad_state[row]
            grad_input = grad_inputs[t, row]
            grad_product = grad_products[t, row]
            for i in range(hidden):
                r = gate[i]
                z = gate[hidden + i]
                n = gate[2 * hidden + i]
                q = gate[3 * hidden + i]
                grad_new_state = from_later[i] + from_outside[i]
                # These are the gradients with respect to the arguments of tanh and of the two sigmoids.
                grad_n = grad_new_state * (1 - z) * (1 - n * n)
                grad_r = grad_n * q * r * (1 - r)
                grad_z = grad_new_state * (before[i] - n) * z * (1 - z)
                grad_input[i] = grad_product[i] = grad_r
                grad_input[hidden + i] = grad_product[hidden + i] = grad_z
                grad_input[2 * hidden + i] = grad_n
                grad_product[2 * hidden + i] = grad_n * r
                from_later[i] = grad_new_state * z
        # Then add the gradient of the way through w.
        np.dot(grad_products[t], w, grad_through_weights)  # writes to its third argument
        grad_state += grad_through_weights
