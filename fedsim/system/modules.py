"""Copies of users' torch modules."""

from __future__ import annotations

from copy import copy, deepcopy
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import Any

import torch


def copied(model: torch.nn.Module, loss: Any = None, *, share_frozen: bool = False) -> tuple[torch.nn.Module, Any]:
    """Return copies of a module and of its loss. If the loss refers to the module, its copy refers to the new one.

    Unlike `deepcopy`, this keeps the hooks of parameters, and supports weights that are computed from others, as with
    pruning.

    Args:
        share_frozen: whether the frozen parameters of both modules use the same memory.
    """
    memo: dict[int, Any] = {}
    for module in model.modules():
        for value in (*vars(module).values(), *module._buffers.values()):
            if isinstance(value, torch.Tensor) and not value.is_leaf:
                memo[id(value)] = value.detach().clone()
    for p in model.parameters():
        if (share_frozen or p.layout != torch.strided) and not p.requires_grad and type(p) is torch.nn.Parameter:
            memo[id(p)] = torch.nn.Parameter(p.detach(), requires_grad=False)
    twin = deepcopy(model, memo)
    parts = {id(part): memo[id(part)] for part in (*model.modules(), *model.parameters()) if id(part) in memo}
    for before, after in zip(model.parameters(), twin.parameters(), strict=True):
        if not after.is_leaf:
            # TorchScript copies parameters by an operation that has a gradient.
            after.detach_().requires_grad_()
        after.grad = None
        for hook in (before._backward_hooks or {}).values():
            after.register_hook(_rebound(hook, parts))
        for hook in (before._post_accumulate_grad_hooks or {}).values():
            after.register_post_accumulate_grad_hook(_rebound(hook, parts))
    for module in twin.modules():
        functions = {key: value for key, value in vars(module).items() if isinstance(value, FunctionType | partial)}
        vars(module).update({key: _rebound(function, parts) for key, function in functions.items()})
        for hooks in (module._forward_pre_hooks, module._forward_hooks):
            hooks.update({key: _rebound(hook, parts) for key, hook in hooks.items()})
    return twin, deepcopy(loss, memo) if isinstance(loss, torch.nn.Module) else _rebound(loss, parts)


def _rebound(function: Any, parts: dict[int, Any]) -> Any:
    """Return a function that uses the copies in `parts` wherever this one names a layer or a parameter."""

    def new(value: Any) -> Any:
        is_bound = isinstance(value, MethodType) and id(value.__self__) in parts
        if not is_bound:
            return parts.get(id(value), value)
        return MethodType(value.__func__, parts[id(value.__self__)])

    if isinstance(function, partial):
        keywords = {name: new(value) for name, value in function.keywords.items()}
        return partial(_rebound(function.func, parts), *map(new, function.args), **keywords)
    if isinstance(function, MethodType):
        return MethodType(function.__func__, new(function.__self__))
    if not isinstance(function, FunctionType):
        held = {key: new(value) for key, value in getattr(function, "__dict__", {}).items() if new(value) is not value}
        if held and not isinstance(function, type):
            function = copy(function)
            vars(function).update(held)
        return function
    cells = function.__closure__ or ()
    closure = tuple(
        CellType(new(_content(cell))) if new(_content(cell)) is not _content(cell) else cell for cell in cells
    )
    names = {name: new(value) for name, value in function.__globals__.items() if id(value) in parts}
    defaults = function.__defaults__ or ()
    if not names and all(new(value) is value for value in (*map(_content, cells), *defaults)):
        return function
    if names:
        scope = function.__globals__ | names
    else:
        scope = function.__globals__
    twin = FunctionType(function.__code__, scope, function.__name__, tuple(map(new, defaults)), closure)
    twin.__kwdefaults__ = function.__kwdefaults__
    return twin


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # The variable has no value yet.
        return None
