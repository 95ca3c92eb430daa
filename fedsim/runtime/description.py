"""Describes a script's objects by plain data that are the same whenever and wherever the script runs.

Unlike `scenario/fingerprint.py`, this leaves out what may differ between two executions: the places of files, the
values of a model's parameters, and the state of loggers and other objects of libraries.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
import os
from argparse import Namespace
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cached_property, partial
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from scipy import sparse

from fedsim.components import user_code
from fedsim.scenario.fingerprint import is_installed

_LITERALS = type(None), bool, int, float, complex, bytes, range, Enum, np.generic, np.dtype, torch.dtype
# The variables around a function only count if they have these types. A list or another object may be its log.
_CONSTANTS = *_LITERALS, str, os.PathLike, tuple, frozenset, np.ndarray, torch.Tensor
_EMPTY_CELL = CellType()
# These attributes change while fedsim runs a problem or a module, or belong to torch's bookkeeping.
_NO_SETTINGS = {"evaluations", "_seeds", *vars(torch.nn.Module())} - {"_parameters", "_buffers", "_modules"}


def description(value: Any, outer: tuple[int, ...] = ()) -> Any:
    """Return data for JSON that describe a value. `outer` has the ids of the objects that contain it."""
    if isinstance(value, _LITERALS):
        return repr(value.item() if isinstance(value, np.generic) else value)
    if isinstance(value, str | os.PathLike):
        return _of_text(os.fsdecode(value))
    if isinstance(value, torch.nn.Parameter):
        return None if torch.nn.parameter.is_lazy(value) else [list(value.shape), str(value.dtype), value.requires_grad]
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return [value.shape, str(value.dtype), hashlib.sha256(value.tobytes()).hexdigest()]
    if id(value) in outer:
        return "cycle"

    inner = partial(description, outer=(*outer, id(value)))
    if isinstance(value, list | tuple):
        return [inner(item) for item in value]
    if isinstance(value, Mapping):
        return sorted((inner(item) for item in value.items()), key=str)
    if isinstance(value, set | frozenset):
        return sorted(map(inner, value), key=str)
    return inner(_parts(value))


def _of_text(text: str) -> Any:
    """Return a text, with the hash of a file in place of its name. Other absolute paths are left out."""
    file, _, name = text.rpartition(":") if ".py:" in text else (text, "", "")
    if ("." in file or os.sep in file) and os.path.isfile(file):
        return [user_code.hash_of(Path(file)), name]
    return None if os.path.isabs(text) else text


def _parts(value: Any) -> Any:
    """Return the simpler values of which an object consists."""
    if isinstance(value, torch.Tensor):
        if torch.nn.parameter.is_lazy(value):
            return None
        numbers = value.detach().cpu()
        if numbers.layout != torch.strided:
            entries = numbers.to_sparse_coo().coalesce()
            return value.shape, entries.indices(), entries.values()
        return value.shape, value.dtype, numbers.contiguous().reshape(-1).view(torch.uint8).numpy()
    if sparse.issparse(value):
        return value.shape, sparse.find(value)
    if isinstance(value, np.ndarray):
        return value.tolist()
    if hasattr(type(value), "iloc"):  # a frame or a series
        return list(getattr(value, "columns", ())), value.to_numpy()
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, value.co_consts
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
    return type(value), getattr(value, "__wrapped__", None) or _settings(value)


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
    if isinstance(value, torch.nn.Module | Namespace | SimpleNamespace) or not is_installed(cls.__module__):
        return attributes
    if not callable(value) and not cls.__module__.startswith("fedsim."):
        return {}
    arguments = inspect.signature(cls.__init__).parameters
    return {name: attribute for name, attribute in attributes.items() if name.lstrip("_") in arguments}
