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
    sequences = x.transpose(0, 1) if batch_first else x  # `[steps, batch, features]`; each layer replaces them
    last_states = []
    n_directions = 2 if both_directions else 1
    for layer in range(n_layers):
        forward_index = layer * n_directions
        forward_states = _run_direction(sequences, initial_states, parameters, forward_index)
        last_states.append(forward_states[-1])
        if both_directions:
            backward_states = _run_direction(sequences.flip(0), initial_states, parameters, forward_index + 1)
            last_states.append(backward_states[-1])
            sequences = torch.cat([forward_states, backward_states.flip(0)], dim=-1)
        else:
            sequences = forward_states
    outputs = sequences.transpose(0, 1) if batch_first else sequences
    return outputs, torch.stack(last_states)


def _run_direction(
    x: torch.Tensor, initial_states: torch.Tensor, parameters: Sequence[torch.Tensor], index: int
) -> torch.Tensor:
    """Run one direction of one layer, and return its states `[steps, batch, hidden]`.

    `index` is `layer * n_directions + direction`.
    """
    # torch lists four tensors for each direction of each layer.
    input_weight, state_weight, input_bias, state_bias = parameters[4 * index : 4 * index + 4]
    gate_inputs = torch.nn.functional.linear(x, input_weight, input_bias)
    return _Recurrence.apply(gate_inputs, initial_states[index], state_weight, state_bias)


class _Recurrence(torch.autograd.Function):
    """States `[steps, batch, hidden]` of a layer, given its inputs `[steps, batch, 3 hidden]` to the three gates."""

    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, start: torch.Tensor, w: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        """Return the states `[steps, batch, hidden]` of a GRU layer, from the initial state `start [batch, hidden]`.

        `inputs [steps, batch, 3 hidden]` are already multiplied by the input weights. w and b are the recurrent weights
        and biases.
        """
        steps = len(inputs)
        batch, hidden = start.shape
        states = inputs.new_empty(steps + 1, batch, hidden)
        # `backward` needs each step's reset gate, update gate, candidate state, and the candidate's recurrent part.
        gates = inputs.new_empty(steps, batch, 4 * hidden)
        states[0] = start
        arguments = (inputs.contiguous(), w.contiguous(), b, states, gates)
        _forward(*(tensor.detach().numpy() for tensor in arguments))  # fills `states[1:]` and `gates`
        ctx.save_for_backward(inputs, start, w, b, states, gates)
        # Modules may change the output in place, for example by `nn.ReLU(inplace=True)`.
        return states[1:].clone()

    @staticmethod
    def backward(ctx: Any, grad_states: torch.Tensor) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients for the arguments of `forward`, from those for the states `[steps, batch, hidden]`.

        The arguments are the inputs to the three gates, the initial state, and the recurrent weights w and biases b.
        """
        # The saved `states [steps + 1, batch, hidden]` start with the initial state.
        *arguments, states, gates = ctx.saved_tensors
        # With `create_graph=True`, the gradients must be differentiable, too.
        if torch.is_grad_enabled():
            return _differentiable_gradients(arguments, grad_states, ctx.needs_input_grad)
        _inputs, _initial_state, w, _b = arguments
        steps, batch, hidden = grad_states.shape
        # The compiled function `_backward` fills the next three tensors. The products are `state @ w.T + b`, with
        # `hidden` numbers for each gate.
        grad_inputs = grad_states.new_empty(steps, batch, 3 * hidden)
        grad_products = grad_states.new_empty(steps, batch, 3 * hidden)
        grad_initial_state = grad_states.new_zeros(batch, hidden)
        read = grad_states.contiguous(), w.contiguous(), states, gates
        written = grad_inputs, grad_products, grad_initial_state
        _backward(*(tensor.detach().numpy() for tensor in (*read, *written)))
        flat_grad_products = grad_products.view(-1, 3 * hidden)
        states_before_steps = states[:-1]
        grad_w = flat_grad_products.T @ states_before_steps.reshape(-1, hidden)
        grad_b = flat_grad_products.sum(dim=0)
        return grad_inputs, grad_initial_state, grad_w, grad_b


def _differentiable_gradients(
    arguments: Sequence[torch.Tensor], slopes: torch.Tensor, needed: Sequence[bool]
) -> tuple[torch.Tensor | None, ...]:
    """Return the needed gradients of `_Recurrence` in a form that autograd can differentiate again.

    `slopes` are the gradients with respect to the states. An argument whose gradient is not `needed` gets None.
    """
    states = _states_by_torch(*arguments)
    wanted = [argument for argument, is_needed in zip(arguments, needed, strict=True) if is_needed]
    gradients = iter(torch.autograd.grad(states, wanted, slopes, create_graph=True))
    return tuple(next(gradients) if is_needed else None for is_needed in needed)


def _states_by_torch(inputs: torch.Tensor, state: torch.Tensor, w: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Repeat `_Recurrence.forward` from the initial `state`, with operations that autograd can differentiate."""
    states = []
    for gate_inputs in inputs:
        # The input's terms for the reset gate r, the update gate z and the candidate state n, before activation.
        input_r, input_z, input_n = gate_inputs.chunk(3, dim=-1)
        state_r, state_z, state_n = torch.nn.functional.linear(state, w, b).chunk(3, dim=-1)
        r = torch.sigmoid(input_r + state_r)
        n = torch.tanh(input_n + r * state_n)
        z = torch.sigmoid(input_z + state_z)
        state = n + z * (state - n)
        states.append(state)
    return torch.stack(states)


@njit(cache=True, error_model="numpy")
def _forward(inputs, w, b, states, gates):  # pragma: no cover - compiled
    """Run a GRU layer, and write its `states [steps + 1, batch, hidden]` and its `gates`.

    r is the reset gate, z the update gate, n the candidate for the new state, and q the recurrent part of n.

    Args:
        inputs: the inputs times the input weights, `[steps, batch, 3 hidden]`, in the blocks r, z, n.
        w, b: the recurrent weights and biases, in the same blocks.
        gates: `[steps, batch, 4 hidden]`, in the blocks r, z, n, q.
    """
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
        states, gates: the values that the forward pass has saved.
        grad_inputs, grad_products: the gradients for the inputs and for `state @ w.T + b`, `[steps, batch, 3 hidden]`.
        grad_state: the gradient that each step passes to the one before, `[batch, hidden]`. It starts at 0, and ends
            as that of the initial state.
    """
    steps, batch, hidden = grad_outputs.shape
    grad_through_weights = np.empty((batch, hidden), grad_outputs.dtype)
    for t in range(steps - 1, -1, -1):
        # The state before step t affects the next state in two ways: directly, and through the weights w.
        # First, replace `grad_state` by the gradient of the direct way.
        for row in range(batch):
            _backward_through_gates(
                gates[t, row],
                states[t, row],
                grad_outputs[t, row],
                grad_inputs[t, row],  # is written
                grad_products[t, row],  # is written
                grad_state[row],  # is read, and then overwritten
            )
        # Then add the gradient of the way through w.
        np.dot(grad_products[t], w, grad_through_weights)  # writes to its third argument
        grad_state += grad_through_weights


@njit(cache=True, error_model="numpy", inline="always")
def _backward_through_gates(
    gate, old_state, grad_output, grad_input, grad_product, grad_state
):  # pragma: no cover - compiled
    """Backpropagate through the gates of one GRU step of one sequence.

    With `product = old_state @ w.T + b`, the forward step was:

        r = sigmoid(input_r + product_r)             (reset gate)
        z = sigmoid(input_z + product_z)             (update gate)
        n = tanh(input_n + r * q), q = product_n     (candidate state)
        new_state = (1 - z) * n + z * old_state

    Args:
        gate: the saved r, z, n and q, one block after another.
        grad_output: the gradient that reaches `new_state` from outside the layer.
        grad_input, grad_product: receive the gradients for `input` and `product`, in the blocks r, z, n.
        grad_state: the gradient that reaches `new_state` from later steps. It is overwritten with the gradient that
            reaches `old_state` through the term `z * old_state`.
    """
    hidden = len(old_state)
    for i in range(hidden):
        r = gate[i]
        z = gate[hidden + i]
        n = gate[2 * hidden + i]
        q = gate[3 * hidden + i]
        grad_new_state = grad_state[i] + grad_output[i]
        # These are the gradients with respect to the arguments of tanh and of the two sigmoids.
        grad_n = grad_new_state * (1 - z) * (1 - n * n)
        grad_r = grad_n * q * r * (1 - r)
        grad_z = grad_new_state * (old_state[i] - n) * z * (1 - z)
        grad_input[i] = grad_product[i] = grad_r
        grad_input[hidden + i] = grad_product[hidden + i] = grad_z
        grad_input[2 * hidden + i] = grad_n
        grad_product[2 * hidden + i] = grad_n * r  # `product_n` is q, which enters as `r * q`.
        grad_state[i] = grad_new_state * z
