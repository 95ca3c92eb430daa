"""Describes a script's objects by a hash that is the same whenever and wherever the script runs.

Unlike `fingerprint.py`, this leaves out what may differ between two executions: the places of files, the
values of a model's parameters, and the state of loggers and other objects of libraries.
"""

from __future__ import annotations

import hashlib
import inspect
import os
from argparse import Namespace
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cached_property, partial
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from scipy import sparse
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from fedsim.api.problem import Problem
from fedsim.components import user_code
from fedsim.components.reads import LOG, Read, is_module_of_user, own_attributes, reads
from fedsim.data.records import PROVENANCE
from fedsim.scenario.content import hash_of_array, hash_of_blocks
from fedsim.system.authors import is_of_fedsim, is_user_module
from fedsim.system.tensor_bytes import byte_blocks

_LITERALS = type(None), bool, int, float, complex, bytes, range, Enum, np.generic, np.dtype, torch.dtype
_CONSTANTS = *_LITERALS, str, os.PathLike, tuple, frozenset, np.ndarray, torch.Tensor
# All attributes of these objects of libraries count.
_CONTAINERS = torch.nn.Module, Namespace, SimpleNamespace, TensorDataset, Subset, ConcatDataset
_EMPTY_CELL = CellType()
# These attributes change while fedsim runs a problem or a module, or belong to torch's bookkeeping.
_NO_SETTINGS = {
    Problem: {"evaluations", "_seeds", "_trains"},
    torch.nn.Module: {*vars(torch.nn.Module())} - {"_parameters", "_buffers", "_modules"},
}


class _Node(NamedTuple):
    """An object: a hash of its literals, and the places of its other parts in the list of nodes."""

    literals: str
    parts: list[int]
    is_ordered: bool


class _Reading(NamedTuple):
    """An object with the hash of its literals and with its other parts, as they were at one moment."""

    whole: Any
    literals: str
    parts: list[Any]


Snapshot = Mapping[int, _Reading]  # by the id of the object


def description(value: Any, base: Path = Path(), earlier: Snapshot | None = None) -> str:
    """Return a hash of a value and of all that it contains. A shared object and its copy count alike.

    The name of a file is relative to the working directory, or else to the folder `base`. An object that the
    `earlier` snapshot has counts as it was then.
    """
    readings = snapshot(value, base, earlier)
    places = {key: place for place, key in enumerate(readings)}
    nodes = [
        _Node(each.literals, [places[id(part)] for part in each.parts], _is_ordered(each.whole))
        for each in readings.values()
    ]
    hashes = [node.literals for node in nodes]
    # Objects may refer to each other in cycles. So each takes in the hashes of its parts, until that tells no further
    # objects apart (colour refinement).
    while True:
        refined = [
            _with_parts(node, own, hashes) if node.parts else own for node, own in zip(nodes, hashes, strict=True)
        ]
        distinct = set(refined)
        if len(distinct) == len(set(hashes)):
            return _hash([refined[0], *sorted(distinct)])
        hashes = refined


def _with_parts(node: _Node, own: str, hashes: list[str]) -> str:
    of_parts = [hashes[part] for part in node.parts]
    return _hash([own, *(of_parts if node.is_ordered else sorted(of_parts))])


def _hash(texts: list[str]) -> str:
    return hashlib.sha256(repr(texts).encode()).hexdigest()


def snapshot(value: Any, base: Path, earlier: Snapshot | None = None) -> Snapshot:
    """Read each object in a value once, unless the `earlier` snapshot has it. The first entry stands for the value."""
    objects: list[Any] = [(value,)]
    readings = {}
    for whole in objects:  # The list grows during the loop.
        if id(whole) not in readings:
            readings[id(whole)] = reading = (earlier or {}).get(id(whole)) or _read(whole, base)
            objects += reading.parts
    return readings


def _read(whole: Any, base: Path) -> _Reading:
    try:
        parts = list(_parts(whole))
        texts = [_literal(part, base) for part in parts]
    except Exception:  # An object that cannot be read, such as a closed file, must not end the run.
        parts, texts = [None], [type(whole).__name__]
    literals = _hash(texts if _is_ordered(whole) else sorted(texts))
    return _Reading(whole, literals, [part for part, text in zip(parts, texts, strict=True) if not text])


def _is_ordered(whole: Any) -> bool:
    return not issubclass(type(whole), set | frozenset | Mapping)


def _literal(value: Any, base: Path) -> str:
    """Return a text for a number, a text or the like, and an empty one for an object that has parts."""
    if isinstance(value, _LITERALS):
        return repr(value.item() if isinstance(value, np.generic) else value)
    if isinstance(value, str | os.PathLike):
        return repr(_of_text(os.fsdecode(value), base))
    return ""


def _of_text(text: str, base: Path) -> Any:
    """Return a text, with the hash of a file in place of its name. Other absolute paths are left out."""
    file, _, name = text.rpartition(":") if ".py:" in text else (text, "", "")
    for place in (file, os.path.join(base, file)) if "." in file or os.sep in file else ():
        if os.path.isfile(place):
            return [user_code.hash_of(Path(place)), name]
    return None if os.path.isabs(text) else text


def _parts(value: Any) -> Iterable[Any]:
    """Return the simpler values of which an object consists."""
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, torch.Tensor):
        return _of_tensor(value)
    if isinstance(value, np.ndarray):
        return _of_array(value)
    if sparse.issparse(value):
        return value.shape, tuple(map(_of_array, sparse.find(value)))
    if hasattr(type(value), "to_numpy") and hasattr(type(value), "__array__"):  # a frame, a series or an index
        return tuple(getattr(value, "columns", ())), _of_array(value.to_numpy())
    if isinstance(value, CodeType):
        # Since Python 3.14, a slice such as `:3` is one constant, and its bounds are no constants themselves.
        return value.co_code, value.co_names, tuple(repr(c) if isinstance(c, slice) else c for c in value.co_consts)
    if isinstance(value, FunctionType):
        return _of_function(value)
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, type):
        return _of_class(value)
    if is_module_of_user(value):
        return [own_attributes(value)]
    if isinstance(value, ModuleType | np.ufunc) or inspect.isbuiltin(value):
        return [value.__name__]
    # Decorators, such as those of caches, static methods and compilers, keep the user's function.
    may_be_decorator = callable(value) or isinstance(value, classmethod)
    wrapped = getattr(value, "__wrapped__", None) if may_be_decorator else None
    facts = getattr(value, "_loss_facts", None) if wrapped else None
    return type(value), wrapped or _settings(value), *filter(None, [facts])


def _of_tensor(tensor: torch.Tensor) -> Sequence[Any]:
    """Return the shape, the type and a hash of a tensor. The values of a parameter do not count."""
    if torch.nn.parameter.is_lazy(tensor):
        return ()
    if isinstance(tensor, torch.nn.Parameter):
        return tensor.shape, tensor.dtype, tensor.requires_grad
    numbers = tensor.detach().cpu()
    if numbers.layout != torch.strided:
        entries = numbers.to_sparse_coo().coalesce()
        return tensor.shape, _of_tensor(entries.indices()), _of_tensor(entries.values())
    n_bytes = numbers.numel() * numbers.element_size()
    return tensor.shape, tensor.dtype, ((n_bytes,), np.dtype(np.uint8), hash_of_blocks(byte_blocks(numbers)))


def _of_array(array: NDArray[Any]) -> Sequence[Any]:
    """Return the shape, the type and a hash of an array, or the objects in it."""
    if array.dtype.hasobject:
        return array.shape, tuple(array.flat)
    return array.shape, array.dtype, hash_of_array(np.ma.filled(array))


def _of_function(function: FunctionType) -> Sequence[Any]:
    """Return the code of a user's function or else its name, with its defaults and the values that it reads."""
    if is_user_module(function.__module__):
        code = function.__code__
        uses = reads(function)
    elif "<locals>" in function.__qualname__ or hasattr(function, "__wrapped__"):
        code = function.__qualname__
        uses = []
    else:
        return [function.__qualname__]
    around = [read.whole for read in uses if read.scope == "global"]
    around += [cell.cell_contents for cell in function.__closure__ or () if cell != _EMPTY_CELL]
    values = [value for value in around if _is_constant(value)]
    values += [read.value for read in uses if _is_further_input(read)]
    if isinstance(code, CodeType) and (attributes := own_attributes(function)):
        values.append(attributes)
    return code, function.__defaults__, function.__kwdefaults__, values


def _is_constant(value: Any) -> bool:
    return isinstance(value, _CONSTANTS) or callable(value)


def _is_further_input(read: Read) -> bool:
    """Return whether a function reads a value that is no constant around it, but has settings or data of the user."""
    value = read.value
    is_known = read.whole is None if read.scope == "imported" else _is_constant(read.whole)
    if is_known or value is LOG or value is os.environ:
        return False
    if isinstance(value, list | set | Mapping):
        return len(value) > 0
    is_of_user = is_module_of_user(value) or is_user_module(type(value).__module__)
    is_table = sparse.issparse(value) or hasattr(type(value), "__array__")
    return is_of_user or is_table or _is_constant(value) or isinstance(value, _CONTAINERS)


def _of_class(cls: type) -> Sequence[Any]:
    """Return the name of a class. For a user's class, add its bases, methods and constants."""
    if not is_user_module(cls.__module__):
        return [cls.__name__]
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
    if is_dataclass(cls) and not is_user_module(cls.__module__):
        names = [field.name for field in fields(cls) if field.init and field.metadata != PROVENANCE]
        return {name: getattr(value, name) for name in names}
    state: Any = object.__getstate__(value)  # a pair if there are slots
    in_dict, in_slots = state if isinstance(state, tuple) else (state, {})
    ignored = {name for base, names in _NO_SETTINGS.items() if isinstance(value, base) for name in names}
    attributes = {
        name: attribute
        for name, attribute in ((in_dict or {}) | in_slots).items()
        if name not in ignored and not isinstance(getattr(cls, name, None), cached_property)
    }
    if isinstance(value, _CONTAINERS) or is_user_module(cls.__module__):
        return attributes
    if not callable(value) and not is_of_fedsim(cls):
        return {}
    arguments = inspect.signature(cls.__init__).parameters
    return {name: attribute for name, attribute in attributes.items() if name.lstrip("_") in arguments}
