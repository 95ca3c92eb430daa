"""Elementwise formulas of many methods, each computed in one compiled pass over its tensors.

torch needs a call and a temporary tensor for every operation. A kernel here rounds after each operation as torch does,
so the bits are the same. Tensors that it cannot read, such as those on a GPU or under autograd, are left to torch.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch.autograd.forward_ad import unpack_dual

from fedsim.api.pointers import pointer_at
from fedsim.api.rows import NUMPY_DTYPES, empty_rows
from fedsim.system.kernels import njit
from fedsim.system.recycling import empty_array

LARGE = 1 << 14  # number of elements from which on a step may reuse the memory of its point


def descended(x: torch.Tensor, g: torch.Tensor, step: float, reuse: bool = False) -> torch.Tensor:
    """Return `x - step * g`. With `reuse`, the result may overwrite x."""
    if (result := _in_one_pass(_descend, step, x, g, reuse=reuse and x.numel() >= LARGE)) is not None:
        return result
    change = step * g
    if change.shape == x.shape and not (x.requires_grad or change.requires_grad):
        return torch.sub(x, change, out=change)  # overwrites the temporary, instead of allocating another tensor
    return x - change


def tracked(y: torch.Tensor, g: torch.Tensor, old_g: torch.Tensor) -> torch.Tensor:
    """Return `y + g - old_g`, a tracker with the change of its gradient."""
    result = _in_one_pass(_track, 0, y, g, old_g)
    return y + g - old_g if result is None else result


def gossip_step(v: torch.Tensor, gamma: float, mixed: torch.Tensor, copy: torch.Tensor) -> torch.Tensor:
    """Return `v + gamma (mixed - copy)`, without the memory for intermediate results."""
    if (result := _in_one_pass(_gossip, gamma, v, mixed, copy)) is not None:
        return result
    out = None if mixed.requires_grad or copy.requires_grad else empty_rows(v)
    return torch.sub(mixed, copy, out=out).mul_(gamma).add_(v)


def soft(v: torch.Tensor, threshold: float | torch.Tensor) -> torch.Tensor:
    """Return `sign(v) max(|v| - threshold, 0)`. Zeros are +0.0, and nan stays nan."""
    if (result := _in_one_pass(_soften, threshold, v)) is not None:
        return result
    # A comparison and `torch.where` would take much longer than this arithmetic.
    magnitudes = torch.relu(v.abs() - threshold)
    # Adding 0.0 turns -0.0 into 0.0.
    return magnitudes.copysign(v) + 0.0


def _in_one_pass(
    kernel: Callable[..., None], number: object, *operands: torch.Tensor, reuse: bool = False
) -> torch.Tensor | None:
    """Return what `kernel(out, number, *addresses)` writes to `out`, or None if torch must compute the formula.

    A kernel can only read contiguous CPU tensors of one type and shape. With `reuse`, it overwrites the first of them.
    """
    first = operands[0]
    if type(first) is not torch.Tensor or first.dtype not in NUMPY_DTYPES or not isinstance(number, (int, float)):
        return None
    dtype, shape = first.dtype, first.shape
    addresses = []
    for v in operands:
        is_plain = type(v) is torch.Tensor and v.is_cpu and v.layout is torch.strided and not v.is_neg()
        if not (is_plain and v.dtype is dtype and v.shape == shape and v.is_contiguous()):
            return None
        try:
            addresses.append(v.data_ptr())
        except RuntimeError:  # Within `torch.func`, a tensor has no memory.
            return None
        if not addresses[-1] or v.requires_grad or unpack_dual(v).tangent is not None:
            return None
    out = first.numpy() if reuse else empty_array(shape, NUMPY_DTYPES[dtype])
    kernel(out, float(number), *addresses)
    return first if reuse else torch.from_numpy(out)


@njit(cache=True)
def _descend(out, step, x, g):  # pragma: no cover - compiled
    result = pointer_at(out.ctypes.data, out)
    for k in range(out.size):
        result[k] = pointer_at(x, out)[k] - out.dtype.type(step) * pointer_at(g, out)[k]


@njit(cache=True)
def _track(out, _, y, g, old_g):  # pragma: no cover - compiled
    result = pointer_at(out.ctypes.data, out)
    for k in range(out.size):
        result[k] = pointer_at(y, out)[k] + pointer_at(g, out)[k] - pointer_at(old_g, out)[k]


@njit(cache=True)
def _gossip(out, gamma, v, mixed, copy):  # pragma: no cover - compiled
    result = pointer_at(out.ctypes.data, out)
    for k in range(out.size):
        difference = pointer_at(mixed, out)[k] - pointer_at(copy, out)[k]
        result[k] = difference * out.dtype.type(gamma) + pointer_at(v, out)[k]


@njit(cache=True)
def _soften(out, threshold, address):  # pragma: no cover - compiled
    result, v = pointer_at(out.ctypes.data, out), pointer_at(address, out)
    for k in range(out.size):
        magnitude = abs(v[k]) - out.dtype.type(threshold)
        result[k] = out.dtype.type(0) if magnitude <= 0 else math.copysign(magnitude, v[k])
