"""Finds the parameters of a module that share memory, which a deep copy would give separate values."""

from __future__ import annotations

import torch

from fedsim.errors import InputError


def ties_of(model: torch.nn.Module) -> dict[int, torch.nn.Parameter]:
    """Return by their ids the trained parameters that are the same tensor as an earlier one, each with that one.

    Raises:
        InputError: a trained parameter overlaps another one in any other way.
    """
    dense = [
        (name, p)
        for name, p in model.named_parameters()
        if type(p) is torch.nn.Parameter and p.layout == torch.strided and not p.is_meta and p.numel()
    ]
    ties = {}
    # `data_ptr` would give a parameter that is shared by copy on write its own memory.
    reaching: list[tuple[str, torch.nn.Parameter]] = []
    for name, p in sorted(dense, key=lambda pair: pair[1].const_data_ptr()):
        reaching = [(other, q) for other, q in reaching if _end(q) > p.const_data_ptr()]
        for other, q in reaching:
            if p.device != q.device or not (p.requires_grad or q.requires_grad):
                continue
            if _identity(p) == _identity(q):
                ties[id(p)] = q
                break
            if _overlap(q, p):
                raise InputError(
                    f"problem.model: {other} and {name} share memory, but fedsim would train them separately. Keep one"
                    " parameter, as with b.weight = a.weight or F.linear(x, a.weight.t()), or untie them with .clone()"
                )
        else:
            reaching.append((name, p))
    return ties


def _identity(p: torch.Tensor) -> tuple[object, ...]:
    return p.const_data_ptr(), p.shape, p.stride(), p.dtype, p.requires_grad


def _end(tensor: torch.Tensor) -> int:
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.const_data_ptr() + (last + 1) * tensor.element_size()


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether two tensors have a byte in common. Columns of one matrix alternate, and have none."""
    is_used = torch.zeros(max(_end(first), _end(second)) - first.const_data_ptr(), dtype=torch.bool)

    def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
        size = tensor.element_size()
        strides = *(size * stride for stride in tensor.stride()), 1
        return is_used.as_strided((*tensor.shape, size), strides, tensor.const_data_ptr() - first.const_data_ptr())

    bytes_of(first).fill_(True)
    return bool(bytes_of(second).any())
