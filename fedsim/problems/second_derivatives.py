"""Rejects losses whose Hessian products torch would compute wrongly, without an error."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, cast

import torch
from torch.autograd.function import once_differentiable
from torch.autograd.functional import vhp

from fedsim.errors import Unsupported
from fedsim.system.autograd import graph_nodes

_ONCE_DIFFERENTIABLE = once_differentiable(lambda _: None).__code__  # All functions with this decorator share it.


def hessian_times(loss_at: Callable[[torch.Tensor], torch.Tensor], x: torch.Tensor, v: torch.Tensor) -> torch.Tensor:
    """Return the Hessian of a scalar function at x, times v."""
    # Rounding may depend on the alignment in memory, which is the same for all copies.
    _, product = vhp(lambda point: twice_differentiable(loss_at(point)), x.clone(), v.clone())
    return cast(torch.Tensor, product)


def twice_differentiable(loss: torch.Tensor) -> torch.Tensor:
    """Return the loss, unless it uses a `torch.autograd.Function` that is marked as `once_differentiable`.

    torch leaves the second derivative of such a function out of a Hessian product.
    """
    classes = (getattr(node, "_forward_cls", None) for node in graph_nodes(loss))  # None for operations of torch
    for function in filter(None, classes):
        backwards = function.backward, function.vjp  # A class defines one of these two names.
        if any(_is_marked(inspect.unwrap(backward, stop=_is_marked)) for backward in backwards):
            raise Unsupported(
                f"problem: the method needs Hessian products, but the loss uses {function.__name__}, which is"
                " `once_differentiable`. Replace this operation, or use a method without Hessian products"
            )
    return loss


def _is_marked(backward: Callable[..., Any]) -> bool:
    return getattr(backward, "__code__", None) is _ONCE_DIFFERENTIABLE
