"""Copies of users' torch modules. A copy cannot reach the original, so that training never changes it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

LONGEST = 10_000  # The items of larger containers, such as vocabularies and data sets, are not searched.
ATOMS = type(None), bool, int, float, complex, str, bytes, type, ModuleType, torch.dtype, torch.device
CONTAINERS = dict, list, deque, set, tuple
# Objects of these packages manage their state themselves.
FOREIGN = "torch.nn", "torch.jit", "torch.fx", "torch._", "logging", "threading", "_io", "tqdm"


def copied(model: torch.nn.Module, loss: Any = None, *, share_frozen: bool = False) -> tuple[torch.nn.Module, Any]:
    """Return copies of a module and of its loss.

    Functions and objects that refer to the module are copied with it, and then refer to the copy. Other objects that
    these functions use stay shared. Unlike `deepcopy`, this keeps the hooks of parameters, and supports weights that
    are computed from others, as with pruning.

    Args:
        share_frozen: whether the frozen parameters of both modules use the same memory until one of them is written.
    """
    # `deepcopy` takes an object from its memo instead of copying it. So the memo decides what is shared.
    memo = _lazy_copies_of_frozen(model, share_frozen)
    # Each parameter has hooks that run on its gradient, and hooks that run after the gradient is accumulated.
    hooks = [(p._backward_hooks or {}, p._post_accumulate_grad_hooks or {}) for p in model.parameters()]
    modules = [model, loss] if isinstance(loss, torch.nn.Module) else [model]
    to_copy, to_share = _references(modules, [loss, hooks])
    memo |= {id(value): value for value in to_share}
    twin, twin_loss, twin_hooks = _deepcopy_with_functions((model, loss, hooks), to_copy, memo)
    for parameter, (gradient_hooks, accumulation_hooks) in zip(twin.parameters(), twin_hooks, strict=True):
        _finish_parameter(parameter, gradient_hooks, accumulation_hooks)
    return twin, twin_loss


def _lazy_copies_of_frozen(model: torch.nn.Module, include_dense: bool) -> dict[int, Any]:
    """Return copies by `on_write` of the sparse frozen parameters, and optionally of the dense ones, by their ids."""
    copies = {}
    for parameter in model.parameters():
        is_frozen = not parameter.requires_grad and type(parameter) is torch.nn.Parameter
        is_sparse = parameter.layout != torch.strided
        if is_frozen and (include_dense or is_sparse):
            copies[id(parameter)] = torch.nn.Parameter(on_write(parameter.detach()), requires_grad=False)
    return copies


def _deepcopy_with_functions(original: Any, referring: list[Any], memo: dict[int, Any]) -> Any:
    """Return a deep copy of `original` that also copies some functions, with the variables that they use.

    `referring` are the objects that belong to the module being copied, or lead to it. Each function among them first
    gets a copy (twin) without values, which is filled afterwards, since functions and objects may refer to each other.
    """
    # `deepcopy` returns functions as they are, unless it has a copy already.
    functions = [value for value in referring if isinstance(value, FunctionType)]
    referring_ids = {id(value) for value in referring}
    memo |= {id(function): _empty_twin(function, referring_ids) for function in functions}
    # This context lets `deepcopy` handle tensors that are results of operations.
    with DetachedCopies():
        twin = deepcopy(original, memo)
        for function in functions:
            _fill_twin(memo[id(function)], function, memo)
    return twin


def _finish_parameter(parameter: torch.Tensor, gradient_hooks: dict, accumulation_hooks: dict) -> None:
    """Make a copied parameter a leaf without a gradient, and register the copied hooks on it."""
    if not parameter.is_leaf:
        # TorchScript copies parameters by an operation that has a gradient.
        parameter.detach_().requires_grad_()
    parameter.grad = None
    for hook in gradient_hooks.values():
        parameter.register_hook(hook)
    for hook in accumulation_hooks.values():
        parameter.register_post_accumulate_grad_hook(hook)


def convert(module: torch.nn.Module, dtype: torch.dtype) -> None:
    """Give the real tensors of a module this type, and complex ones its precision. `to` would make them real."""
    types = {True: dtype.to_complex(), False: dtype}
    module._apply(lambda t: t.to(types[t.is_complex()]) if t.is_floating_point() or t.is_complex() else t)


def length_of(tensor: torch.Tensor) -> int:
    """Return the number of entries that a tensor has in a row. A complex number has two."""
    return tensor.numel() * (2 if tensor.is_complex() else 1)


def as_row(tensor: torch.Tensor) -> torch.Tensor:
    """Return the entries of a tensor in a row."""
    return (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).reshape(-1)


def from_row(entries: torch.Tensor, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Return the tensor that has these entries in a row. The mean of whole numbers is rounded."""
    if dtype.is_complex:
        return torch.complex(entries[::2], entries[1::2]).to(dtype).reshape(shape)
    return (entries if dtype.is_floating_point else entries.round()).to(dtype).reshape(shape)


def on_write(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy-on-write clone of a tensor, or an ordinary clone if that is not possible.

    A copy-on-write clone shares the memory of the tensor until one of the two is written.
    """
    # A write may move the tensor to new memory. That is not allowed if it shares its memory with a NumPy array or a
    # mapped file. Such storage is not `resizable`.
    if type(tensor) is torch.Tensor and tensor.layout == torch.strided and tensor.untyped_storage().resizable():
        with suppress(RuntimeError):
            return torch._lazy_clone(tensor)  # pyright: ignore[reportPrivateImportUsage]
    return tensor.clone()


def is_unwritten(tensor: torch.Tensor) -> bool:
    """Return whether `on_write` has shared the memory of a tensor, and nothing has written to it, not even `data`."""
    return tensor.layout == torch.strided and torch._C._is_cow_tensor(tensor)  # pyright: ignore


class DetachedCopies(TorchFunctionMode):
    """Context in which `deepcopy` also copies results of operations, without their gradients."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **(kwargs or {}))


def has_attributes(value: Any) -> bool:
    """Return whether an object is a module, or keeps its state in attributes that a user's code may change."""
    if isinstance(value, torch.nn.Module):
        return True
    return type(getattr(value, "__dict__", None)) is dict and not type(value).__module__.startswith(FOREIGN)


def _references(modules: list[Any], extra_roots: list[Any]) -> tuple[list[Any], list[Any]]:
    """Split all objects that the modules and the extra roots reach into those to copy and those to share.

    An object must be copied if it is a part of a module, or if it refers to such a part, directly or through others.
    """
    parts, _ = _reached(modules, through_functions=False)
    all_objects, referrers = _reached([*modules, *extra_roots], through_functions=True)
    # Functions, methods and tuples have no state of their own. They are only copied if they lead to another part.
    part_ids = [key for key, value in parts.items() if not isinstance(value, FunctionType | MethodType | tuple)]
    ids_to_copy = _with_all_users(part_ids, referrers)
    to_share = [value for key, value in all_objects.items() if key not in ids_to_copy]
    return [all_objects[key] for key in ids_to_copy], to_share


def _with_all_users(ids: list[int], users: dict[int, set[int]]) -> set[int]:
    """Return these ids, and those of all objects that refer to them, directly or through others."""
    found = set(ids)
    pending = list(ids)
    while pending:
        new_users = users.get(pending.pop(), set()) - found
        found |= new_users
        pending += new_users
    return found


def _reached(roots: list[Any], through_functions: bool) -> tuple[dict[int, Any], dict[int, set[int]]]:
    """Return all objects that can be reached from the roots by their ids, and for each id the ids of its users."""
    reached = {id(root): root for root in roots}
    users: dict[int, set[int]] = {}
    pending = list(roots)
    while pending:
        value = pending.pop()
        if isinstance(value, FunctionType) and not through_functions:
            continue
        for part in _parts(value):
            if isinstance(part, ATOMS):
                continue
            users.setdefault(id(part), set()).add(id(value))
            if id(part) not in reached:
                reached[id(part)] = part
                pending.append(part)
    return reached, users


def _parts(value: Any) -> Iterator[Any]:
    """Yield the objects to which an object refers."""
    if isinstance(value, FunctionType):
        yield from map(content_of, value.__closure__ or ())
        yield from value.__defaults__ or ()
        yield from (value.__kwdefaults__ or {}).values()
        yield from globals_of(value).values()
    elif isinstance(value, MethodType):
        yield value.__self__
    elif isinstance(value, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif isinstance(value, CONTAINERS) and not isinstance(value, torch.nn.Module):
        if len(value) <= LONGEST:
            yield from value.values() if isinstance(value, dict) else value
    elif has_attributes(value) and not isinstance(value, torch.Tensor):
        yield from vars(value).values()


def globals_of(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that a function names, or none if the function belongs to an installed library.

    Callers search these variables for the user's model and state, which a library's globals do not hold.
    """
    if "site-packages" in function.__code__.co_filename or (function.__module__ or "").startswith("torch."):
        return {}

    def names(code: CodeType) -> set[str]:
        inner = (names(constant) for constant in code.co_consts if isinstance(constant, CodeType))
        return set(code.co_names).union(*inner)

    return {name: function.__globals__[name] for name in names(function.__code__) & function.__globals__.keys()}


def _empty_twin(function: FunctionType, referring: set[int]) -> FunctionType:
    """Return a copy of a function whose variables `_fill_twin` can set without affecting the original.

    `referring` has the ids of the objects that will be replaced by copies. A closure variable that holds such an object
    gets a new, empty cell. If a global variable holds one, the copy gets its own dictionary of globals.
    """
    cells = tuple(CellType() if id(content_of(cell)) in referring else cell for cell in function.__closure__ or ())
    scope = function.__globals__
    if any(id(value) in referring for value in globals_of(function).values()):
        scope = dict(scope)
    twin = FunctionType(function.__code__, scope, function.__name__, None, cells)
    vars(twin).update(vars(function))
    return twin


def _fill_twin(twin: FunctionType, function: FunctionType, memo: dict[int, Any]) -> None:
    """Set the closure variables, the globals and the defaults of `twin` to deep copies of those of `function`.

    `twin` has the same code. Cells and globals that it still shares with `function` need no copy and must not change,
    so only its own ones are written.
    """
    for new, cell in zip(twin.__closure__ or (), function.__closure__ or (), strict=True):
        if new is not cell:
            new.cell_contents = deepcopy(cell.cell_contents, memo)
    if twin.__globals__ is not function.__globals__:
        twin.__globals__.update(deepcopy(globals_of(function), memo))
    twin.__defaults__ = deepcopy(function.__defaults__, memo)
    twin.__kwdefaults__ = deepcopy(function.__kwdefaults__, memo)


def content_of(cell: CellType) -> Any:
    """Return the value of an enclosing variable, or None."""
    try:
        return cell.cell_contents
    except ValueError:  # The variable has no value yet.
        return None
