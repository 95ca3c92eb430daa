"""The objects that the runs of a study share in one process, such as problems and graphs, and their limit in bytes."""

from __future__ import annotations

import itertools
import math
import pickle
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from fedsim.parallel.collectives import connected
from fedsim.parallel.machine import free_cores
from fedsim.system.memory import memory
from fedsim.system.shared_state import ReachedState

RECENT_OBJECTS = 8  # The objects that were used last stay, whatever their size.
MOST_BYTES = 512 << 20  # Older ones stay while all objects together have at most this size.
MOST_SHARE_OF_MEMORY = 1 / 8  # for the workers of a machine together

_numbers = itertools.count()
_number_by_address: dict[int, int] = {}


@dataclass
class _Entry:
    value: Any

    @cached_property
    def n_bytes(self) -> float | None:
        """The size of the object's pickle, or None if it has none. No array is copied."""
        scale = _Scale()
        try:
            scale.dump(self.value)
        except Exception:  # The classes of a user may raise anything.
            return None
        return scale.n_bytes


def cached(shared: dict[str, Any], key: tuple[Any, ...], build: Callable[[], Any]) -> Any:
    """Return the object of this key from those that a study shares, and build it if it is the first use."""
    name = repr(key)
    # The dictionary keeps the order of the last uses.
    shared[name] = shared.pop(name) if name in shared else _Entry(build())
    return shared[name].value


def identity(value: object) -> int:
    """Return a number that stands for an object of a script in keys. Unlike its address, no later object gets it."""
    if id(value) not in _number_by_address:
        weakref.finalize(value, _number_by_address.pop, id(value))
        _number_by_address[id(value)] = next(_numbers)
    return _number_by_address[id(value)]


def trim(shared: dict[str, Any], n_recent: int = RECENT_OBJECTS) -> None:
    """Remove the objects that a sweep has not used for the longest time, if they take much memory.

    All ranks call this together. They keep the same objects, because they build them together.
    """
    newest_first = [*reversed(shared)]
    outdated = []
    if len(newest_first) > n_recent:
        room = min(MOST_BYTES, MOST_SHARE_OF_MEMORY * memory() / free_cores())
        for age, name in enumerate(newest_first):
            n_bytes = shared[name].n_bytes
            room -= n_bytes or 0
            if age >= n_recent and (n_bytes is None or room < 0):
                outdated.append(age)
    for age in set(itertools.chain(*connected().gather_objects(outdated))):
        for name in newest_first[age : age + 1]:
            del shared[name]


class _Scale(pickle.Pickler):
    """Counts the bytes of an object."""

    def __init__(self) -> None:
        file: Any = SimpleNamespace(write=lambda data: self._add(len(data)))
        super().__init__(file, protocol=5, buffer_callback=lambda buffer: self._add(memoryview(buffer).nbytes))
        self.n_bytes = 0.0
        self._storages: set[torch.UntypedStorage] = set()

    def _add(self, n_bytes: float) -> None:
        self.n_bytes += n_bytes

    def reducer_override(self, obj: Any) -> Any:
        """Count an array by its storage and a function by its closure. Code and its variables exist in any case."""
        content = []
        if isinstance(obj, torch.Tensor) and obj.layout == torch.strided:
            storage = obj.untyped_storage()
            # Asking for its address would duplicate a storage that is a copy on write.
            if storage not in self._storages:
                self._storages.add(storage)
                self._add(storage.nbytes() if obj.is_cpu else math.inf)  # The limit is not meant for a GPU.
        elif isinstance(obj, np.ndarray) and not obj.dtype.hasobject:
            if isinstance(obj.base, np.ndarray | torch.Tensor):
                content.append(obj.base)
            else:
                self._add(obj.nbytes)
        elif isinstance(obj, FunctionType):
            for cell in obj.__closure__ or ():
                with suppress(ValueError):  # The variable has no value.
                    content.append(cell.cell_contents)
        elif isinstance(obj, ReachedState):
            content = obj.copied_arrays
        elif not isinstance(obj, type | ModuleType) or obj is list:
            return NotImplemented
        # Pickle expects (constructor, arguments, state), and only a state may refer back to the object.
        return list, (), content
