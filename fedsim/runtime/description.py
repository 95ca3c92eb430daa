"""Describes a script's objects by a hash that is the same whenever and wherever the script runs.

Unlike `scenario/fingerprint.py`, this leaves out what may differ between two executions: the places of files, the
values of a model's parameters, and the state of loggers and other objects of libraries.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
import json
import os
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cached_property, partial
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy import sparse
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from fedsim.components import user_code
from fedsim.scenario.fingerprint import is_installed

_LITERALS = type(None), bool, int, float, complex, bytes, range, Enum, np.generic, np.dtype, torch.dtype
# The variables around a function only count if they have these types. A list or another object may be its log.
_CONSTANTS = *_LITERALS, str, os.PathLike, tuple, frozenset, np.ndarray, torch.Tensor
# All attributes of these objects of libraries count.
_CONTAINERS = torch.nn.Module, Namespace, SimpleNamespace, TensorDataset, Subset, ConcatDataset
_EMPTY_CELL = CellType()
# These attributes change while fedsim runs a problem or a module, or belong to torch's bookkeeping.
_NO_SETTINGS = {"evaluations", "_seeds", *vars(torch.nn.Module())} - {"_parameters", "_buffers", "_modules"}


def description(value: Any) -> str:
    """Return a hash of a value, and of all objects that it contains."""
    # Objects may refer to each other in long chains or in cycles. So each is read once, and is named by its number.
    objects: list[Any] = []
    numbers_by_id: dict[int, int] = {}

    def number_of(part: Any) -> int:
        if id(part) not in numbers_by_id:
            numbers_by_id[id(part)] = len(objects)
            objects.append(part)
        return numbers_by_id[id(part)]

    hashed = hashlib.sha256(json.dumps(_plain(value, number_of)).encode())
    for part in objects:  # The list grows during the loop.
        try:
            content = _plain(_parts(part), number_of)
        except Exception:  # An object that cannot be read, such as a closed file, must not end the run.
            content = _class_name(part)
        hashed.update(json.dumps(content).encode())
    return hashed.hexdigest()


def _plain(value: Any, name_of: Callable[[Any], Any]) -> Any:
    """Return a value as data for JSON. Objects other than literals, tuples, code and sets get names from `name_of`."""
    if isinstance(value, _LITERALS):
        return repr(value.item() if isinstance(value, np.generic) else value)
    if isinstance(value, str | os.PathLike):
        return _of_text(os.fsdecode(value))
    if isinstance(value, tuple):
        return [_plain(item, name_of) for item in value]
    if isinstance(value, CodeType):
        return _plain((value.co_code, value.co_names, value.co_consts), name_of)
    if isinstance(value, set | frozenset):
        # The order of a set differs between processes, so it must not decide the numbers of objects.
        return sorted(map(_sort_key, value))
    return name_of(value)


def _sort_key(value: Any) -> str:
    return str(_plain(value, _class_name))


def _class_name(value: Any) -> str:
    return type(value).__name__


def _of_text(text: str) -> Any:
    """Return a text, with the hash of a file in place of its name. Other absolute paths are left out."""
    file, _, name = text.rpartition(":") if ".py:" in text else (text, "", "")
    if ("." in file or os.sep in file) and os.path.isfile(file):
        return [user_code.hash_of(Path(file)), name]
    return None if os.path.isabs(text) else text


def _parts(value: Any) -> Any:
    """Return the simpler values of which an object consists."""
    if isinstance(value, list):
        return tuple(value)
    if isinstance(value, Mapping):
        return tuple(sorted(value.items(), key=lambda item: _sort_key(item[0])))
    if isinstance(value, torch.Tensor):
        return _of_tensor(value)
    if isinstance(value, np.ndarray):
        return _of_array(value)
    if sparse.issparse(value):
        return value.shape, tuple(map(_of_array, sparse.find(value)))
    if hasattr(type(value), "to_numpy"):  # a frame, a series or an index
        return tuple(getattr(value, "columns", ())), _of_array(value.to_numpy())
    if isinstance(value, FunctionType):
        return _of_function(value)
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, property):
        return value.fget
    if isinstance(value, type):
        return _of_class(value)
    if isinstance(value, ModuleType | np.ufunc) or inspect.isbuiltin(value):
        return value.__name__
    # Decorators, such as those of caches, static methods and compilers, keep the user's function.
    may_be_decorator = callable(value) or isinstance(value, classmethod)
    if may_be_decorator and hasattr(value, "__wrapped__"):
        return type(value), value.__wrapped__
    return type(value), _settings(value)


def _of_tensor(tensor: torch.Tensor) -> Any:
    """Return the shape, the type and a hash of a tensor. The values of a parameter do not count."""
    if torch.nn.parameter.is_lazy(tensor):
        return None
    if isinstance(tensor, torch.nn.Parameter):
        return tensor.shape, tensor.dtype, tensor.requires_grad
    numbers = tensor.detach().cpu()
    if numbers.layout != torch.strided:
        entries = numbers.to_sparse_coo().coalesce()
        return tensor.shape, _of_tensor(entries.indices()), _of_tensor(entries.values())
    # A contiguous tensor with at most one number may have any stride, but the view of its bytes needs a stride of 1.
    flat = numbers.resolve_conj().resolve_neg().contiguous().as_strided([numbers.numel()], [1])
    return tensor.shape, tensor.dtype, _of_array(flat.view(torch.uint8).numpy())


def _of_array(array: NDArray[Any]) -> Any:
    """Return the shape, the type and a hash of an array, or the objects in it."""
    if array.dtype.hasobject:
        return array.shape, tuple(array.flat)
    return array.shape, array.dtype, hashlib.sha256(np.ascontiguousarray(array).reshape(-1).view(np.uint8)).digest()


def _of_function(function: FunctionType) -> Any:
    """Return the code of a user's function or else its name, with its defaults and the constants around it."""
    around = []
    if not is_installed(function.__module__):
        code = function.__code__
        around += [function.__globals__.get(name) for name in _global_names(code)]
    elif "<locals>" in function.__qualname__ or hasattr(function, "__wrapped__"):
        code = function.__qualname__
    else:
        return function.__qualname__
    around += [cell.cell_contents for cell in function.__closure__ or () if cell != _EMPTY_CELL]
    constants = [value for value in around if isinstance(value, _CONSTANTS) or callable(value)]
    return code, function.__defaults__, function.__kwdefaults__, constants


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


def _of_class(cls: type) -> Any:
    """Return the name of a class. For a user's class, add its bases, methods and constants."""
    if is_installed(cls.__module__):
        return cls.__name__
    members = {
        name: member
        for name, member in vars(cls).items()
        if name in ("__init__", "__post_init__", "__call__") or not name.startswith("__")
        if isinstance(member, (*_CONSTANTS, property, classmethod)) or callable(member)
    }
    return cls.__name__, cls.__bases__, members


def _settings(value: Any) -> dict[str, Any]:
    """Return the attributes of an object that are no caches. Of a library's object, only its arguments are known."""
    cls = type(value)
    if is_dataclass(cls):
        return {field.name: getattr(value, field.name) for field in fields(cls) if field.init}
    attributes = {
        name: attribute
        for name, attribute in getattr(value, "__dict__", {}).items()
        if name not in _NO_SETTINGS and not isinstance(getattr(cls, name, None), cached_property)
    }
    if isinstance(value, _CONTAINERS) or not is_installed(cls.__module__):
        return attributes
    if not callable(value) and not cls.__module__.startswith("fedsim."):
        return {}
    arguments = inspect.signature(cls.__init__).parameters
    return {name: attribute for name, attribute in attributes.items() if name.lstrip("_") in arguments}
