"""The rivals of `benchmarks.gpu`. Each function prepares its work, and returns a function that computes one round."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import nn

Records = tuple[torch.Tensor, torch.Tensor]
OPACUS_PASS = 10_000  # records. Passes of 2,000 take almost four times as long.


def torch_loop(model: nn.Module, steps: int, batch: Records) -> Callable[[], None]:
    """Compute so many gradients of one model in torch's default precision, without updates or communication."""
    model.cuda()
    inputs, labels = (part.cuda() for part in batch)

    def play() -> None:
        for _ in range(steps):
            model.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()

    return play


def resnet20_in_jax(n: int = 16, batch: int = 32) -> Callable[[], None]:
    """Compile a whole round of decentralised SGD, without augmentation and running statistics."""
    import jax
    import jax.numpy as jnp

    rng = np.random.default_rng(0)

    def new(*shape: int) -> Any:
        return jnp.asarray(0.05 * rng.normal(size=(n, *shape)), jnp.float32)

    def layer(weights: Any, h: Any) -> Any:
        kernel, scale, shift = weights
        stride = 1 if kernel.shape[2] in (3, kernel.shape[3]) else 2
        h = jax.lax.conv_general_dilated(
            h, kernel, (stride, stride), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC")
        )
        return (h - h.mean((0, 1, 2))) * jax.lax.rsqrt(h.var((0, 1, 2)) + 1e-5) * scale + shift

    def loss(x: Any, inputs: Any, labels: Any) -> Any:
        layers, head = x
        h = jax.nn.relu(layer(layers[0], inputs))
        for first, second in zip(layers[1::2], layers[2::2], strict=True):
            out = layer(second, jax.nn.relu(layer(first, h)))
            if out.shape != h.shape:
                h = jnp.pad(h[:, ::2, ::2], [(0, 0)] * 3 + [(0, out.shape[3] - h.shape[3])])
            h = jax.nn.relu(h + out)
        return -jnp.take_along_axis(jax.nn.log_softmax(h.mean((1, 2)) @ head), labels[:, None], 1).mean()

    def mixed(v: Any) -> Any:
        return (v + jnp.roll(v, 1, 0) + jnp.roll(v, -1, 0)) / 3

    @jax.jit
    def step(x: Any, momentum: Any, inputs: Any, labels: Any) -> Any:
        momentum = jax.tree.map(lambda m, g: 0.9 * m + g, momentum, jax.vmap(jax.grad(loss))(x, inputs, labels))
        return jax.tree.map(lambda x, m: mixed(x - 0.01 * m), x, momentum), momentum

    widths = [3, 16] + [width for width in (16, 32, 64) for _ in range(6)]
    x = [(new(3, 3, i, o), 1 + new(o), new(o)) for i, o in pairwise(widths)], new(64, 10)
    state = [x, jax.tree.map(jnp.zeros_like, x)]
    records = new(batch, 32, 32, 3), jnp.asarray(rng.integers(10, size=(n, batch)))

    def play() -> None:
        state[:] = jax.block_until_ready(step(*state, *records))

    return play


def in_opacus(module: nn.Module, records: Records) -> Callable[[], None]:
    """Take a step of private gradient descent on all records."""
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    model = GradSampleModule(module.cuda())
    inputs, labels = (part.cuda() for part in records)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimiser = DPOptimizer(sgd, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=len(labels))

    def play() -> None:
        for begin in range(0, len(labels), OPACUS_PASS):
            part = slice(begin, begin + OPACUS_PASS)
            optimiser.signal_skip_step(part.stop < len(labels))
            with torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
                nn.functional.cross_entropy(model(inputs[part]), labels[part]).backward()
                optimiser.step()
            optimiser.zero_grad()

    return play
